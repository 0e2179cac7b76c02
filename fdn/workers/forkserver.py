"""The node's side of the forkserver. All pools of one event loop share a server, which ends with the last pool."""

import asyncio
import contextlib
import itertools
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Collection
from typing import Final

from fdn.errors import Cancelled
from fdn.runtime.loops.fork import ForkGuard
from fdn.workers.pickling import dumps, loads
from fdn.workers.pipe import WorkerPipe
from fdn.workers.server import ForkOrder

__all__ = ("ForkServer",)

# Each worker takes one core. A variable that the user has set wins.
_ONE_THREAD: Final = dict.fromkeys(
    (
        *("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "BLIS_NUM_THREADS", "VECLIB_MAXIMUM_THREADS"),
        *("NUMEXPR_NUM_THREADS", "NUMBA_NUM_THREADS", "RAYON_NUM_THREADS", "POLARS_MAX_THREADS"),
    ),
    "1",
)
_PROGRAM: Final = (
    "import gc, sys; gc.disable(); sys.path[:] = sys.argv[3:]; from fdn.workers.server import serve; "
    "serve(int(sys.argv[1]), int(sys.argv[2]))"
)

_servers: dict[asyncio.AbstractEventLoop, "ForkServer"] = {}


class ForkServer:
    """Starts workers, and reports their ends. A server that has died is replaced for the next worker."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._users = 0
        self._running: tuple[subprocess.Popen[bytes], WorkerPipe] | None = None
        self._numbers = itertools.count()
        self._reports: dict[int, Callable[[int, int | None], None]] = {}
        self._ordering = asyncio.Lock()
        self._forked: asyncio.Future[None] | None = None
        self._guard = ForkGuard("this pool")
        self._guard.on_fork = self._disown

    @classmethod
    def acquire(cls) -> "ForkServer":
        """Return the running loop's server. Call `release` afterwards."""
        loop = asyncio.get_running_loop()
        server = _servers.get(loop) or _servers.setdefault(loop, cls(loop))
        server._users += 1
        return server

    def release(self) -> None:
        """End the server's process if no other pool uses it."""
        self._users -= 1
        if not self._users:
            _servers.pop(self._loop, None)
            self._stop()

    async def fork(self, modules: Collection[str], report: Callable[[int, int | None], None]) -> WorkerPipe:
        """Order a worker that has `modules` imported, and return the connection to it.

        Args:
            modules: Names of modules to preload.
            report: Gets the worker's pid and None at its start, and its pid and exit code at its end.
        """
        self._guard.check()
        async with self._ordering:
            if self._forked is not None and not self._forked.done():  # one order at a time fits the socket's buffer
                await asyncio.shield(self._forked)
            if not self._users:
                raise Cancelled("the worker processes have stopped", hint="their node is stopping")
            if self._running is not None and self._running[0].poll() is not None:
                self._stop()
            _, pipe = self._running = self._running or self._start()
            names = {it: getattr(sys.modules.get(it), "__file__", None) for it in modules if it != "__main__"}
            order = ForkOrder(next(self._numbers), names, sys.path, sys.argv, os.getcwd(), dict(os.environ))
            ours, theirs = socket.socketpair()
            with theirs, contextlib.suppress(ConnectionError):  # `_read` reports the server's death
                pipe.send(dumps(order), theirs.fileno())
            self._reports[order.number], self._forked = report, self._loop.create_future()
            return WorkerPipe(ours)

    def _start(self) -> tuple["subprocess.Popen[bytes]", WorkerPipe]:
        ours, theirs = socket.socketpair()
        with theirs:
            process = subprocess.Popen(
                [sys.executable, "-c", _PROGRAM, str(theirs.fileno()), str(os.getpid()), *map(str, sys.path)],
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                env=_ONE_THREAD | dict(os.environ),
                start_new_session=True,  # Ctrl-C reaches only the node, which lets running work finish
            )
        self._loop.add_reader(ours, self._read)
        return process, WorkerPipe(ours)

    def _read(self) -> None:
        assert self._running is not None
        pipe = self._running[1]
        while (message := pipe.receive(wait=False)) is not None:
            number, pid, code = loads(message.buffers)
            if code is None:
                self._end_order()
            (self._reports[number] if code is None else self._reports.pop(number))(pid, code)
        if pipe.is_ended:
            self._stop()

    def _end_order(self) -> None:
        if self._forked is not None and not self._forked.done():
            self._forked.set_result(None)

    def _stop(self) -> None:
        if self._running is None:
            return
        (process, pipe), self._running = self._running, None
        self._loop.remove_reader(pipe.socket)
        pipe.close()
        process.kill()
        code = process.wait() or -signal.SIGKILL
        self._end_order()
        while self._reports:
            self._reports.popitem()[1](0, code)

    def _disown(self) -> None:
        """In a forked child: let go of the socket, whose end tells the server that the node is gone."""
        _servers.clear()
        if self._running is not None:
            self._running[1].socket.close()
