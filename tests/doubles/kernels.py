"""Imitates the `TCP_INFO` of other kernels in this process."""

import errno
import socket

KERNELS = ("this kernel", "counts nothing", "no TCP_INFO")
_COUNTERS_AT = 104  # gVisor leaves the rest of the structure at 0


def imitate_kernel(monkeypatch, kernel):
    real = socket.socket.getsockopt

    def getsockopt(connection, level, name, *size):
        found = real(connection, level, name, *size)
        if kernel == "this kernel" or (level, name) != (socket.IPPROTO_TCP, socket.TCP_INFO):
            return found
        if kernel == "no TCP_INFO":
            raise OSError(errno.ENOPROTOOPT, "Protocol not available")
        return found[:_COUNTERS_AT].ljust(len(found), b"\0")

    monkeypatch.setattr(socket.socket, "getsockopt", getsockopt)
