"""The forkserver's process: it imports the modules of the node's functions once, and forks workers from that state.

Invariant: the forkserver has no thread, event loop or connection of the application, because forked workers must not
share those. An import that leaves one is *unsafe*. The server then restarts itself with `execve`, which keeps its
workers, and each further worker imports that module itself.

A `ForkRequest` has one of these outcomes:

- The server preloads the modules, and forks the worker.
- An import is unsafe, or the node has another version of a preloaded module. The server sends `ServerRestart`, and
  restarts. The node remembers the unsafe modules, and sends its sources and the request again.
- An earlier import has made an object that all workers share, such as a lock, which a restart would lose. A forked copy
  therefore tries new imports first. If one is unsafe, the copy sends `ServerRestart`, and the server only drops the
  request.
- The fork fails, and the server reports pid 0.

`gc.freeze` keeps a worker's collector from writing to the shared pages. The server reports each worker's exit, and
kills all workers when the node's process ends. `fdn.workers.forkserver` is the node's side.
"""

import atexit
import contextlib
import ctypes
import gc
import os
import random
import select
import signal
import socket
import sys
import types
from collections.abc import Mapping
from typing import Final, NamedTuple, NoReturn

from fdn.runtime.diagnostics.loaded_code import is_library_name
from fdn.runtime.loops.fork import ForkGuard
from fdn.values.lost_output import survive_closed_terminal
from fdn.workers import child, pickling
from fdn.workers.fork_safety import ForkUnsafeObject, ImportWatch
from fdn.workers.pickling import dumps, loads
from fdn.workers.pinned_code import PINNED, pin
from fdn.workers.pipe import WorkerPipe
from fdn.workers.random_streams import ImportedStreams
from fdn.workers.worker_exit import WorkerExit, guard_deletions

__all__ = ("ForkRequest", "ServerRestart", "UnsafeImport", "serve")

_PR_SET_PDEATHSIG: Final = 1  # prctl(2)
_LINE_BUFFERED: Final = 1  # setvbuf(3)
# the exit code with which the forked copy of `_can_preload` reports an unsafe import
_EXIT_UNSAFE: Final = 75
_SIGNALS: Final = (signal.SIGHUP, signal.SIGCHLD, signal.SIGTERM, signal.SIGINT)


class UnsafeImport(NamedTuple):
    """A module whose import is unsafe to share by forking.

    Attributes:
        leftover: The object that makes the import unsafe.
        libraries: The libraries that the module imports, which the server may still preload.
    """

    leftover: ForkUnsafeObject
    libraries: list[str]
    shared: str  # the name of an object that the module has made for all workers, or empty


class ForkRequest(NamedTuple):
    """The request for one worker, with the state of the node's process that the worker inherits."""

    number: int
    modules: dict[str, str | None]  # the file of each module to preload
    path: list[str]
    argv: list[str]
    directory: str  # empty if it was deleted
    environment: dict[str, str]
    # the time from which the node has recorded its imports
    started_at: float
    imports: str  # `workers.imports`
    exit_timeout_s: float


class ServerRestart(NamedTuple):
    """The server's notice that it has dropped its imports. The node must resend its sources and the last request."""

    unsafe: dict[str, UnsafeImport]


class _ForkServerProcess:
    """The state of the forkserver. A forked worker continues in the same object, with `work`."""

    def __init__(self, descriptor: int, workers: dict[int, int]) -> None:
        self._pipe = WorkerPipe(socket.socket(fileno=descriptor))
        self._workers = workers  # the request's number by pid
        self._environment = dict(os.environ)
        self._unsafe: dict[str, UnsafeImport] = {}
        # False if this process has imported a version of a module that differs from the node's
        self._is_current = True
        # whether an import has made an object that all workers share, which a restart would lose
        self._holds_shared = False
        # the modules whose import a forked copy has found safe
        self._tried: set[str] = set()
        # True in the forked copy of `_can_preload`
        self._is_copy = False
        self._exit = WorkerExit()
        # a signal writes to `_wake`, which ends the `select` on `_woken`
        self._woken, self._wake = os.pipe()

    def run(self, parent: int) -> tuple[ForkRequest, int]:
        """Serve until the node is gone. Only a newly forked worker returns, with its request and its socket."""
        os.set_blocking(self._wake, False)
        signal.set_wakeup_fd(self._wake, warn_on_full_buffer=False)
        for caught in _SIGNALS:  # systemd signals every process of a draining node
            signal.signal(caught, self._end if caught == signal.SIGHUP else _ignore)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
        _signal_at_end_of(parent, signal.SIGHUP)
        with contextlib.suppress(ConnectionError):
            while not self._pipe.is_ended:
                self._reap()
                if self._woken in select.select([self._pipe.socket.fileno(), self._woken], [], [])[0]:
                    os.read(self._woken, 4096)
                while (message := self._pipe.receive(wait=False)) is not None:
                    # a message without a descriptor carries the node's sources; one with a descriptor is a
                    # `ForkRequest`
                    if message.descriptor < 0:
                        sources, self._unsafe = loads(message.buffers)
                        self._is_current = pin(sources)
                    elif self._fork(request := loads(message.buffers), message.descriptor):
                        return request, message.descriptor
        return self._end()

    def work(self, request: ForkRequest, descriptor: int) -> NoReturn:
        """In a new worker: import the modules that are not preloaded, serve the node, and exit normally."""
        gc.enable()
        made: set[str] = set()
        streams = PINNED.streams = ImportedStreams(f"worker {request.number}")
        sys.meta_path.sort(key=lambda it: it is not PINNED)  # a preloaded module may have put a finder before it
        if missing := {name: file for name, file in request.modules.items() if name not in sys.modules}:
            watch = ImportWatch(is_worker=True)
            with streams.importing():
                watch.run(missing)
            made = watch.made
            random.seed()  # as the fork does after a shared import
        if (numpy_random := sys.modules.get("numpy.random")) is not None:
            numpy_random.seed()  # all workers would draw the same numbers
        # it runs after the exit handlers of the calls, and before those of the imports
        atexit.register(guard_deletions, made)
        pipe = WorkerPipe(socket.socket(fileno=descriptor))
        with contextlib.suppress(ConnectionError):  # the node is gone
            child.work(pipe)
        self._exit.begin(descriptor, request.exit_timeout_s)

    def _fork(self, request: ForkRequest, descriptor: int) -> bool:
        """Start a worker. Return True in that worker."""
        if not self._is_current:
            self._restart({})
        if self._holds_shared and not self._can_preload(request):
            os.close(descriptor)
            return False
        self._preload(request)
        server = os.getpid()
        try:
            pid = os.fork()
        except OSError as error:
            with contextlib.closing(WorkerPipe(socket.socket(fileno=descriptor))) as pipe, contextlib.suppress(OSError):
                pipe.send(dumps(("error", error)))
            # pid 0 with exit code 1 reports a failed fork
            self._pipe.send(dumps((request.number, 0, 1)))
            return False
        if not pid:
            self._become_worker(server)
            return True
        with contextlib.suppress(OSError):
            # the worker does so too; either call may come first
            os.setpgid(pid, pid)
        os.close(descriptor)
        self._workers[pid] = request.number
        self._pipe.send(dumps((request.number, pid, None)))
        return False

    def _can_preload(self, request: ForkRequest) -> bool:
        """Test the new imports in a forked copy, and return whether they are safe.

        This avoids a restart of the server itself. After an unsafe import, the copy makes the node resend its request.
        """
        if self._tried >= request.modules.keys() - sys.modules.keys():
            return True
        try:
            pid = os.fork()
        except OSError:
            return True
        if not pid:
            self._is_copy = True
            # the copy must not run the server's exit handlers, which `_restart` would do
            atexit._clear()
            try:
                self._preload(request)
            finally:
                os._exit(0)
        if os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == _EXIT_UNSAFE:
            return False
        self._tried |= request.modules.keys()
        return True

    def _preload(self, request: ForkRequest) -> None:
        """Adopt the node's path, environment and directory, and import the modules that workers can share."""
        sys.path[:] = request.path
        sys.argv[:] = request.argv
        os.environ.update(request.environment)
        PINNED.started_at = request.started_at
        with contextlib.suppress(OSError):
            os.chdir(request.directory)
        gc.freeze()
        # "each" preloads nothing, and "auto" only safe imports; the remaining mode preloads without a check
        for name, file in request.modules.items() if request.imports != "each" else ():
            if name not in self._unsafe:
                self._preload_module(name, file, request)
                continue
            for library in self._unsafe[name].libraries:
                if library in self._unsafe:  # the later libraries may import it
                    break
                self._preload_module(library, None, request)
        child.flush_output()

    def _preload_module(self, name: str, file: str | None, request: ForkRequest) -> None:
        """Preload one module for all workers. Restart the server if the import is unsafe."""
        if name in sys.modules:
            return
        known = set(sys.modules)
        watch = ImportWatch()
        watch.run({name: file})
        if request.imports == "auto" and (leftover := watch.leftover()):
            # A library's submodule may need the application's set-up first, as Django's models do.
            new = [it for it in list(sys.modules) if it not in known and it != name and it not in PINNED.sources]
            libraries = [it for it in new if is_library_name(it)]
            libraries += [it for it in new if "." not in it and not is_library_name(it)]
            atexit.register(guard_deletions, watch.made)
            self._restart({name: UnsafeImport(leftover, libraries, watch.shared())})
        self._holds_shared |= request.imports == "auto" and bool(watch.shared())
        gc.freeze()

    def _restart(self, unsafe: Mapping[str, UnsafeImport]) -> NoReturn:
        """Drop all imports by executing the server again. The process keeps its id, and so its workers."""
        atexit._run_exitfuncs()
        child.flush_output()
        # `execve` resets the handlers, so the signals stay blocked until `run` has installed them again
        signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        self._pipe.send(dumps(ServerRestart(dict(unsafe))))
        if self._is_copy:
            os._exit(_EXIT_UNSAFE)
        self._pipe.socket.set_inheritable(True)
        workers = ",".join(f"{pid}:{number}" for pid, number in self._workers.items())
        # argument 5 is the parameter `workers` of `serve`
        os.execve(sys.executable, [*sys.orig_argv[:5], workers, *sys.orig_argv[6:]], self._environment)

    def _become_worker(self, server: int) -> None:
        """In a new worker: close the server's descriptors, and reset its signal handlers."""
        signal.set_wakeup_fd(-1)
        self._pipe.close()
        os.close(self._woken)
        os.close(self._wake)
        os.setpgid(0, 0)  # so that the programs which a worker starts end with it
        signal.signal(signal.SIGHUP, signal.SIG_DFL)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        _signal_at_end_of(server, signal.SIGKILL)
        self._guard = ForkGuard("this worker")
        # a process that the worker forks must end at SIGTERM, which the worker itself ignores
        self._guard.on_fork = _restore_sigterm

    def _reap(self) -> None:
        while self._workers and (ended := os.waitpid(-1, os.WNOHANG))[0]:
            if (pid := ended[0]) in self._workers:
                _kill_group(pid)
                self._pipe.send(dumps((self._workers.pop(pid), pid, os.waitstatus_to_exitcode(ended[1]))))

    def _end(self, *_: object) -> NoReturn:
        for pid in self._workers:
            _kill_group(pid)
        os._exit(0)


def serve(descriptor: str, parent: str, workers: str) -> NoReturn:
    """Fork a worker for each `ForkRequest`. Report `(number, pid, None)`, and later `(number, pid, exit code)`.

    Args:
        descriptor: The socket to the node.
        parent: The node's process id.
        workers: The workers from before a restart, as comma-separated pairs `pid:number`.
    """
    _buffer_by_line()
    survive_closed_terminal()
    sys.meta_path.insert(0, PINNED)
    pickling.adopt_script(sys.modules["__main__"])
    pairs = (it.split(":") for it in workers.split(",") if it)
    server = _ForkServerProcess(int(descriptor), {int(pid): int(number) for pid, number in pairs})
    server.work(*server.run(int(parent)))


def _buffer_by_line() -> None:
    """Let printed lines survive a crash, also those of C libraries."""
    with contextlib.suppress(AttributeError):  # the node has no standard output
        sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    if sys.platform == "linux" and not os.environ.get("PYTHONUNBUFFERED"):
        libc = ctypes.CDLL(None)
        libc.setvbuf(ctypes.c_void_p.in_dll(libc, "stdout"), None, _LINE_BUFFERED, ctypes.c_size_t(0))


def _ignore(number: int, frame: types.FrameType | None) -> None:
    """Ignore a signal. Unlike `SIG_IGN`, a handler is not inherited by the programs that a worker starts."""


def _restore_sigterm() -> None:
    if signal.getsignal(signal.SIGTERM) is _ignore:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _signal_at_end_of(parent: int, number: int) -> None:
    """On Linux, make the kernel send a signal when the parent ends. Other systems rely on the socket's EOF."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, number)
    # the parent has ended already
    if os.getppid() != parent:
        os._exit(1)


def _kill_group(pid: int) -> None:
    with contextlib.suppress(OSError):
        os.killpg(pid, signal.SIGKILL)
