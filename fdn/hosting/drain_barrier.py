"""The barrier at which nodes that stop together wait until all of them have drained.

Otherwise the idle nodes leave first, and a busy one lacks the majority that stores its work.

A parent process shares one nameless file with its nodes. Each node locks one byte of it until it has drained or died.
The file is empty, except while the parent stops all nodes. So a node that stops alone waits for no other.
"""

import asyncio
import contextlib
import fcntl
import os
import weakref
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

__all__ = ("DrainBarrier", "join_barrier")

_VARIABLE: Final = "_FDN_DRAIN_BARRIER"  # the id of the parent process, and the file's descriptor
_POLL_S: Final = 0.02


class DrainBarrier:
    """The parent's side. Start each node with `descriptor` and `environment`."""

    def __init__(self) -> None:
        if hasattr(os, "memfd_create"):  # a container may have no folder to write to
            self.descriptor = os.memfd_create("fdn-drain")
        else:
            import tempfile

            self.descriptor, path = tempfile.mkstemp()
            os.unlink(path)
        weakref.finalize(self, os.close, self.descriptor)
        self.environment = {_VARIABLE: f"{os.getpid()}:{self.descriptor}"}

    @contextlib.contextmanager
    def stopping_all(self) -> Iterator[None]:
        """Make the nodes wait for each other during the block."""
        os.ftruncate(self.descriptor, 1)
        try:
            yield
        finally:
            os.ftruncate(self.descriptor, 0)


def join_barrier() -> Callable[[], Awaitable[None]] | None:
    """Join the parent's barrier, if it has one. Return the function that the node awaits after its drain."""
    parent, _, number = os.environ.pop(_VARIABLE, "").partition(":")
    if parent != str(os.getppid()):
        return None
    descriptor = int(number)
    os.set_inheritable(descriptor, False)
    fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, os.getpid())

    async def wait() -> None:
        fcntl.lockf(descriptor, fcntl.LOCK_UN)
        while os.fstat(descriptor).st_size:
            with contextlib.suppress(OSError):  # another node has its lock
                os.lockf(descriptor, os.F_TEST, 0)
                return
            await asyncio.sleep(_POLL_S)

    return wait
