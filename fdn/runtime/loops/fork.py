"""Fork safety: a process with a node may fork, but the child must not use the node.

The child lacks the threads behind the sockets, and the sockets belong to the parent. So each inherited node is marked:
using it raises a clear error, and the child does not wait for it at exit. The child also releases its copies of the
node's sockets and locks, so that a killed node can restart while the child lives.
"""

import asyncio
import contextlib
import os
import select
import signal
import socket
import stat
import threading
import weakref
from collections.abc import Callable, Iterable
from pathlib import Path

from fdn.errors import Error

__all__ = ("ForkGuard", "detach_loop", "drop_inherited")

_guards: "weakref.WeakSet[ForkGuard]" = weakref.WeakSet()
_forking = threading.local()


class ForkGuard:
    """Detects that its owner was inherited through a fork.

    Args:
        what: The owner's description, for the error message.

    Attributes:
        forked: True in a child.
        on_fork: Called once in each child, right after the fork. It must touch nothing but memory and descriptors.
    """

    def __init__(self, what: str) -> None:
        self._what = what
        self.forked = False
        self.on_fork: Callable[[], None] = lambda: None
        _guards.add(self)

    def check(self) -> None:
        """Refuse the use of the owner in a forked child.

        Raises:
            Error: This process is a forked child of the process that created the guard.
        """
        if self.forked:
            raise Error(
                f"{self._what} was started before a fork and cannot be used in the child",
                hint="start a new one here, or make processes with multiprocessing's spawn method",
            )


def detach_loop(loop: asyncio.AbstractEventLoop) -> None:
    """In a child, detach the inherited loop from the epoll instance that it shares with the parent.

    A child that leaves `asyncio.run` closes its copy of the loop. That would unregister the parent's descriptors, and
    the parent would never wake again. So the descriptor is replaced by that of an empty epoll instance.
    """
    selector = getattr(loop, "_selector", None)
    if selector is None or not hasattr(select, "epoll") or not hasattr(selector, "fileno"):
        return  # another kind of loop or system; kqueue is not inherited
    with select.epoll() as empty:
        os.dup2(empty.fileno(), selector.fileno(), inheritable=False)


def drop_inherited(listening: Iterable[str], peers: Iterable[str], locks: Iterable[Path]) -> None:
    """In a child, release a node's inherited sockets and lock files. The parent keeps its own.

    libzmq does not reveal its descriptors, so all open ones are examined. Each match is replaced by `/dev/null` instead
    of being closed, because objects in the child still own those numbers.

    Args:
        listening: The node's own addresses. Their listeners and accepted connections are released.
        peers: The addresses of the other members. Connections to them are released.
        locks: The files that the node may have locked.
    """
    ports, remotes = {_host_port(each)[1] for each in listening}, {*map(_host_port, peers)}
    files = set()
    for path in locks:
        with contextlib.suppress(OSError):
            found = path.stat()
            files.add((found.st_dev, found.st_ino))
    with contextlib.suppress(OSError), open(os.devnull, "rb") as null:
        for descriptor in map(int, os.listdir("/dev/fd")):
            with contextlib.suppress(OSError):  # the descriptor is closed, or is a socket without a peer
                found = os.fstat(descriptor)
                is_socket = stat.S_ISSOCK(found.st_mode)
                if _is_ours(descriptor, ports, remotes) if is_socket else (found.st_dev, found.st_ino) in files:
                    os.dup2(null.fileno(), descriptor, inheritable=False)


def _is_ours(descriptor: int, ports: set[str], remotes: set[tuple[str, str]]) -> bool:
    """Return whether a socket uses one of the node's ports, or is connected to one of its peers."""
    # The flag keeps Python from changing the blocking mode, which the parent shares.
    found = socket.socket(type=socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0), fileno=descriptor)
    try:
        if found.family not in (socket.AF_INET, socket.AF_INET6):
            return False
        if str(found.getsockname()[1]) in ports:
            return True
        host, port, *_ = found.getpeername()
        return (host.removeprefix("::ffff:"), str(port)) in remotes
    finally:
        found.detach()


def _host_port(address: str) -> tuple[str, str]:
    host, _, port = address.rpartition("//")[2].rstrip("/").rpartition(":")
    return host.strip("[]"), port


def _mark() -> None:
    for guard in list(_guards):
        if not guard.forked:
            guard.forked = True
            guard.on_fork()


def _block_sigterm() -> None:
    """Block SIGTERM across a fork. Python would drop one that reached the child before its guards have run."""
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _unblock_sigterm() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


os.register_at_fork(after_in_child=_mark)
os.register_at_fork(before=_block_sigterm, after_in_parent=_unblock_sigterm, after_in_child=_unblock_sigterm)
