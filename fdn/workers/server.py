"""The forkserver's process: it imports the modules of the node's functions once, and forks workers from that state.

It has no thread, event loop or ZeroMQ context. `gc.freeze` keeps a worker's collector from writing to the shared
pages. It reports each worker's end, and kills all workers when the node's process ends.
"""

import contextlib
import ctypes
import gc
import importlib
import importlib.util
import os
import select
import signal
import socket
import sys
import traceback
import types
from typing import Final, NamedTuple, NoReturn

from fdn.workers import child
from fdn.workers.pickling import dumps, loads
from fdn.workers.pipe import WorkerPipe

__all__ = ("ForkOrder", "serve")

_PR_SET_PDEATHSIG: Final = 1  # prctl(2)


class ForkOrder(NamedTuple):
    """The request for one worker, with the state of the node's process that the worker takes over."""

    number: int
    modules: dict[str, str | None]  # each with its file
    path: list[str]
    argv: list[str]
    directory: str
    environment: dict[str, str]


def serve(descriptor: int, parent: int) -> NoReturn:
    """Fork a worker for each `ForkOrder`. Report `(number, pid, None)`, and later `(number, pid, exit code)`."""
    pipe, workers = WorkerPipe(socket.socket(fileno=descriptor)), dict[int, int]()

    def end(*_: object) -> NoReturn:
        for pid in workers:
            _kill_group(pid)
        os._exit(0)

    woken, wake = os.pipe()
    os.set_blocking(wake, False)
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    signal.signal(signal.SIGHUP, end)
    for caught in (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT):  # systemd signals every process of a draining node
        signal.signal(caught, lambda *_: None)
    _signal_at_end_of(parent, signal.SIGHUP)
    with contextlib.suppress(ConnectionError):
        while not pipe.is_ended:
            if woken in select.select([pipe.socket.fileno(), woken], [], [])[0]:
                os.read(woken, 4096)
            while (message := pipe.receive(wait=False)) is not None:
                order, server = loads(message.buffers), os.getpid()
                _preload(order)
                if not (pid := os.fork()):
                    signal.set_wakeup_fd(-1)
                    pipe.close()
                    os.close(woken)
                    os.close(wake)
                    _become_worker(message.descriptor, server)
                with contextlib.suppress(OSError):
                    os.setpgid(pid, pid)
                os.close(message.descriptor)
                workers[pid] = order.number
                pipe.send(dumps((order.number, pid, None)))
            while workers and (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if (pid := ended[0]) in workers:
                    _kill_group(pid)
                    pipe.send(dumps((workers.pop(pid), pid, os.waitstatus_to_exitcode(ended[1]))))
    end()


def _preload(order: ForkOrder) -> None:
    sys.path[:], sys.argv[:] = order.path, order.argv
    os.environ.update(order.environment)
    with contextlib.suppress(OSError):
        os.chdir(order.directory)
    for name, file in order.modules.items():
        if name not in sys.modules:
            importlib.invalidate_caches()
            with contextlib.suppress(Exception, SystemExit):  # the worker repeats the import, and reports the error
                _import(name, file)
    child.flush_output()
    gc.freeze()


def _import(name: str, file: str | None) -> None:
    """Import a module by name. A module that the node has loaded from a path, as pytest may, is loaded from there."""
    try:
        importlib.import_module(name)
    except ModuleNotFoundError as error:
        spec = importlib.util.spec_from_file_location(name, file) if file else None
        if spec is None or spec.loader is None or not f"{name}.".startswith(f"{error.name}."):
            raise
        sys.modules[name] = module = importlib.util.module_from_spec(spec)
        try:
            spec.loader.exec_module(module)
        except BaseException:
            del sys.modules[name]
            raise
        top = name.partition(".")[0]  # pickle imports it too
        sys.modules.setdefault(top, types.ModuleType(top))


def _become_worker(descriptor: int, server: int) -> NoReturn:
    code = 1
    try:
        os.setpgid(0, 0)  # so that the programs which a worker starts end with it
        signal.signal(signal.SIGHUP, signal.SIG_DFL)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        _signal_at_end_of(server, signal.SIGKILL)
        if (random := sys.modules.get("numpy.random")) is not None:
            random.seed()  # all workers would draw the same numbers
        gc.enable()
        child.work(WorkerPipe(socket.socket(fileno=descriptor)))
        code = 0
    except ConnectionError:  # the node is gone
        pass
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)


def _signal_at_end_of(parent: int, number: int) -> None:
    """On Linux, have the kernel send a signal when the parent ends. Other systems rely on the end of the socket."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, number)
    if os.getppid() != parent:
        os._exit(1)


def _kill_group(pid: int) -> None:
    with contextlib.suppress(OSError):
        os.killpg(pid, signal.SIGKILL)
