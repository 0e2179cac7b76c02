"""The node's side of the forkserver, which is the process that preloads modules and forks the workers.

All pools of one event loop share a forkserver, which ends with the last pool. `fdn.workers.server` is its code. Only
one fork request is outstanding at a time, and it is sent again if the forkserver restarts itself.
"""

import asyncio
import contextlib
import itertools
import logging
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Collection
from typing import Final

from fdn.errors import Cancelled
from fdn.runtime.diagnostics.loaded_code import LOADED, ModuleSource
from fdn.runtime.loops.fork import ForkGuard
from fdn.scopes.background import settle
from fdn.values.pinned_release import RELEASE
from fdn.values.process_hooks import ProcessHooks
from fdn.workers.loop_state import loop_pool_state
from fdn.workers.pickling import dumps, loads
from fdn.workers.pipe import WorkerPipe
from fdn.workers.server import ForkRequest, ServerRestart, UnsafeImport

__all__ = ("ForkServer",)

_DJANGO_PROJECT: Final = "fdn.django.whole_project"  # it must be imported before any module with a model
_log = logging.getLogger(__name__)
# They limit numeric libraries, by default to one thread, because each worker takes one core.
_THREAD_VARIABLES: Final = (
    *("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "BLIS_NUM_THREADS", "VECLIB_MAXIMUM_THREADS"),
    *("NUMEXPR_NUM_THREADS", "NUMBA_NUM_THREADS", "RAYON_NUM_THREADS", "POLARS_MAX_THREADS"),
)
# its arguments are the socket's descriptor, the node's pid, the existing workers (none at first), and the module path
_PROGRAM: Final = (
    "import gc, sys; gc.disable(); sys.path[:] = sys.argv[4:]; from fdn.workers.server import serve; "
    "serve(*sys.argv[1:4])"
)

# A library reads its number of threads at its import, so each number needs a server of its own.
_servers: dict[tuple[asyncio.AbstractEventLoop, int], "ForkServer"] = {}


class ForkServer:
    """Starts worker processes, and reports their exits. A dead forkserver is replaced at the next fork."""

    def __init__(self, loop: asyncio.AbstractEventLoop, library_threads: int) -> None:
        self._loop = loop
        self._library_threads = library_threads
        # the number of pools that have acquired this server
        self._users = 0
        self._running: tuple[subprocess.Popen[bytes], WorkerPipe] | None = None
        self._numbers = itertools.count()
        # by request number: the `report` callback of each worker that has not ended
        self._reports: dict[int, Callable[[int, int | None], None]] = {}
        self._request_lock = asyncio.Lock()
        # resolves when the outstanding request has ended
        self._forked: asyncio.Future[None] | None = None
        # the outstanding request, and the worker's end of its socket
        self._request: tuple[ForkRequest, socket.socket] | None = None
        # the modules whose import leaves a thread, connection or the like, so that each worker imports them itself
        self._unsafe: dict[str, UnsafeImport] = {}
        self._code: dict[str, ModuleSource] = {}  # replaced at each change, so that identity tells its version
        # the version of `_code` that the forkserver has; None to send it again
        self._sent_code: object = None
        # the import counts at the last scan of `code`, which scans again only when they change
        self._imports_seen: object = None
        # the changed packages that have had their warning
        self._changed_libraries: set[str] = set()
        # from here on, `LOADED` records the source of each application module that this process imports
        self._hooks = ProcessHooks()
        LOADED.watch(self._hooks)
        self._guard = ForkGuard("this pool")
        self._guard.on_fork = self._disown

    @classmethod
    def acquire(cls, library_threads: int = 0) -> "ForkServer":
        """Return the running loop's server. Call `release` afterwards.

        Args:
            library_threads: The threads of each numeric library in a worker. 0 leaves them to the environment.
        """
        key = asyncio.get_running_loop(), library_threads
        server = _servers.get(key) or _servers.setdefault(key, cls(*key))
        server._users += 1
        return server

    def release(self) -> None:
        """End the server's process if no other pool uses it."""
        self._users -= 1
        if not self._users:
            _servers.pop((self._loop, self._library_threads), None)
            self._hooks.release()
            self._stop()

    def code(self) -> dict[str, ModuleSource]:
        """Return the application's modules as the node runs them. The result is the same object until one changes."""
        if self._imports_seen != (imports := (LOADED.imports, len(sys.modules))):
            self._imports_seen = imports
            if (code := self._code | LOADED.importable()) != self._code:
                self._code = code
        return self._code

    def pin_source(self, source: ModuleSource) -> None:
        """Pin the version of a module that one worker has imported for all workers, unless a version is known."""
        if source.name not in self._code:
            self._code = self._code | {source.name: source}

    async def fork(self, modules: Collection[str], report: Callable[[int, int | None], None]) -> WorkerPipe:
        """Request a worker that has `modules` imported, and return the connection to it.

        Args:
            modules: Names of modules to preload.
            report: Gets the worker's pid and None at its start, and its pid and exit code at its end.
        """
        self._guard.check()
        async with self._request_lock:
            if self._forked is not None and not self._forked.done():  # the socket's buffer holds only one request
                await asyncio.shield(self._forked)
            if not self._users:
                raise Cancelled("the worker processes have stopped", hint="their node is stopping")
            if self._running is not None and self._running[0].poll() is not None:
                self._stop()
            self._running = self._running or self._start()
            request = self._make_request(modules)
            ours, theirs = socket.socketpair()
            self._request = request, theirs
            self._reports[request.number] = report
            self._forked = self._loop.create_future()
            self._send_request()
            return WorkerPipe(ours)

    def _make_request(self, modules: Collection[str]) -> ForkRequest:
        for name in LOADED.changed_libraries() - self._changed_libraries - self.code().keys():
            self._changed_libraries.add(name)
            _log.warning("the installed package %s has changed since the node started; restart the node", name)
        try:
            directory = os.getcwd()
        except OSError:
            directory = ""
        settings = loop_pool_state(self._loop).settings
        if _DJANGO_PROJECT in sys.modules:
            modules = [_DJANGO_PROJECT, *modules]
        return ForkRequest(
            number=next(self._numbers),
            modules={it: getattr(sys.modules.get(it), "__file__", None) for it in modules if it and it != "__main__"},
            path=LOADED.search_path(),
            argv=sys.argv,
            directory=directory,
            environment=self._environment(),
            started_at=LOADED.watched_since,
            imports=settings.imports,
            exit_timeout_s=settings.exit_timeout_s,
        )

    def _environment(self) -> dict[str, str]:
        return os.environ | dict.fromkeys(
            _THREAD_VARIABLES if self._library_threads else (), str(self._library_threads)
        )

    def _send_request(self) -> None:
        """Send the outstanding request, after the application's sources if those have changed."""
        assert self._running is not None
        assert self._request is not None
        pipe = self._running[1]
        request, theirs = self._request
        try:
            if self._sent_code is not (code := self.code()):
                pipe.send(dumps((code, self._unsafe)))
                self._sent_code = code
            pipe.send(dumps(request), theirs.fileno())
        except OSError:
            self._loop.call_soon(self._stop)

    def _start(self) -> tuple["subprocess.Popen[bytes]", WorkerPipe]:
        pin_release, inherited = RELEASE.for_child()
        program = pin_release + _PROGRAM
        ours, theirs = socket.socketpair()
        with theirs, contextlib.ExitStack() as on_failure:
            on_failure.enter_context(ours)
            process = subprocess.Popen(
                [sys.executable, "-c", program, str(theirs.fileno()), str(os.getpid()), "", *LOADED.search_path()],
                # `--reload` provides stdin for a debugger
                stdin=None if "_FDN_INPUT" in os.environ else subprocess.DEVNULL,
                pass_fds=[theirs.fileno(), *inherited],
                env=dict.fromkeys(_THREAD_VARIABLES, "1") | self._environment(),
                start_new_session=True,  # Ctrl-C reaches only the node, which lets running work finish
            )
            on_failure.pop_all()
        self._sent_code = None
        self._loop.add_reader(ours, self._read)
        return process, WorkerPipe(ours)

    def _read(self) -> None:
        assert self._running is not None
        pipe = self._running[1]
        while (message := pipe.receive(wait=False)) is not None:
            if isinstance(report := loads(message.buffers), ServerRestart):
                self._on_restart(report)
                continue
            number, pid, code = report
            # the worker has started, or (pid 0) the fork has failed
            if code is None or not pid:
                self._end_request()
            # an exit code is the last report, so its callback is removed
            (self._reports[number] if code is None else self._reports.pop(number))(pid, code)
        if pipe.is_ended:
            self._stop()

    def _on_restart(self, restart: ServerRestart) -> None:
        """Record the imports that the restarted forkserver cannot share, and send the outstanding request again."""
        for name, found in restart.unsafe.items():
            text = f"each worker process imports {name} itself, because its import leaves {found.leftover.kind}"
            if found.shared:
                advice = "put the two into different modules, or set workers.imports"
                _log.warning("%s (%s), so they do not share %s; %s", text, found.leftover.name, found.shared, advice)
            else:
                _log.info("%s", text)
        self._unsafe |= restart.unsafe
        self._sent_code = None
        self._send_request()

    def _end_request(self) -> None:
        if self._request is not None:
            self._request[1].close()
            self._request = None
        settle(self._forked)

    def _stop(self) -> None:
        """Kill the forkserver, and report all its workers as ended."""
        if self._running is None:
            return
        (process, pipe), self._running = self._running, None
        self._loop.remove_reader(pipe.socket)
        pipe.close()
        process.kill()
        code = process.wait() or -signal.SIGKILL
        self._end_request()
        # pid 0 tells each worker's handle that the forkserver has ended, and not the worker itself
        while self._reports:
            self._reports.popitem()[1](0, code)

    def _disown(self) -> None:
        """In a forked child, close the inherited socket.

        Otherwise the forkserver would not see EOF at the node's end.
        """
        _servers.clear()
        if self._running is not None:
            self._running[1].socket.close()
