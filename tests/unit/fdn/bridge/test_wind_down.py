"""A stop ends a tunnel's connection at the program that initiates its traffic, between two messages."""

import asyncio
import contextlib
import math
import socket
from unittest import mock

import pytest

from fdn.bridge.tunnels.program_socket import ProgramSocket
from fdn.testing import virtual

GREETING = b"\xff".ljust(64, b"\0")
REQUESTS = {"plain": b"\1\0\0\2hi", "curve": b"\0\x21\7MESSAGE" + bytes(25)}


def handshake(kind):
    """Return a program's first bytes. CURVE hides the socket's type."""
    ready = b"\5READY" + (b"" if kind == "CURVE" else b"\x0bSocket-Type" + len(kind).to_bytes(4) + kind.encode())
    return GREETING + bytes([4, len(ready)]) + ready


class Connection:
    """The bridge's side of a connection between a local and a remote program."""

    def __init__(self, stack, local, remote):
        near, self._far = map(stack.enter_context, socket.socketpair())
        near.setblocking(False)
        self.end = mock.Mock(loop=asyncio.get_running_loop(), received=0, sent=0)
        self.program = ProgramSocket(self.end, near)
        self.program.has_remote_bridge = True
        self.cork = stack.enter_context(mock.patch("fdn.bridge.tunnels.program_socket.cork"))
        self.send(handshake(local))
        self.program.write(handshake(remote))

    def send(self, chunk):
        self._far.sendall(chunk)
        self.program.read(memoryview(bytearray(4096)))

    def stop(self, within_s=math.inf):
        return asyncio.ensure_future(self.program.wind_down(self.end.loop.time() + within_s, lambda: False))


@pytest.mark.parametrize(("local", "remote"), [("REQ", "REP"), ("CURVE", "CURVE"), ("DEALER", "ROUTER")])
@virtual
async def test_a_pausing_requester_gets_its_end_together_with_its_next_reply(local, remote):
    request = REQUESTS["curve" if local == "CURVE" else "plain"]
    with contextlib.ExitStack() as stack:
        connection = Connection(stack, local, remote)
        connection.send(request)
        connection.program.write(request)
        stop = connection.stop()
        await asyncio.sleep(0.5)
        assert connection.cork.called
        assert not stop.done()
        connection.send(request)
        connection.program.write(request)
        await asyncio.wait_for(stop, 0.19)  # the kernel lifts a cork after 0.2 s


@pytest.mark.parametrize(("local", "remote"), [("REP", "REQ"), ("CURVE", "CURVE"), ("PULL", "PUSH")])
@virtual
async def test_a_receiver_stays_connected_while_the_remote_bridge_may_end_the_connection(local, remote):
    with contextlib.ExitStack() as stack:
        connection = Connection(stack, local, remote)
        connection.program.write(REQUESTS["curve"])
        if local != "PULL":
            connection.send(REQUESTS["curve"])
        stop = connection.stop(within_s=4)
        await asyncio.sleep(3.9)
        assert not stop.done()
        await asyncio.wait_for(stop, 0.2)


@virtual
async def test_the_warning_for_a_cut_request_names_the_remedy_for_an_idle_worker():
    with contextlib.ExitStack() as stack:
        connection = Connection(stack, "REQ", "ROUTER")
        connection.send(REQUESTS["plain"])
        await connection.stop(within_s=4)
        assert "must send it again" in connection.end.warn.call_args.args[0]
