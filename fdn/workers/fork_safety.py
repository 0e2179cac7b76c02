"""Imports modules for workers, and detects the side effects that make an import unsafe to share by forking.

The forkserver (`fdn.workers.server`) watches the import of each module that it preloads. An import can make two kinds
of object that matter:

- A *leftover* must not be shared: a thread, child process, connection, random generator, unique id or temporary file.
  With `workers.imports = "auto"`, the forkserver then restarts without the module, and each worker imports it itself.
- A *shared* object is meant for all workers, such as a lock or queue of `multiprocessing`. It stays shared only if the
  forkserver imports its module.

Each descriptor that an import leaves open is a leftover, with these exceptions:

- A device.
- A write-only file, or the file of a log handler.
- A pipe, socket pair or shared memory, if the import has also made objects of `multiprocessing`.
"""

import _thread
import contextlib
import functools
import gc
import importlib
import importlib.util
import io
import logging
import os
import random
import socket
import stat
import subprocess
import sys
import tempfile
import threading
import types
import uuid
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from fdn.workers.pinned_code import PINNED
from fdn.workers.random_streams import generator_types
from fdn.workers.truncation_guard import TruncationGuard

__all__ = ("ForkUnsafeObject", "ImportWatch", "open_descriptors")

# (owner, attribute) of the functions through which an import obtains random values or a unique id
_ENTROPY: Final = ((os, "urandom"), (random, "_urandom"), (random.Random, "seed"), (uuid, "uuid1"))
_TEMPORARY_NAMES: Final = vars(tempfile)["_RandomNameSequence"]
_SHARING_MODULES: Final = frozenset(
    f"multiprocessing.{it}" for it in ("sharedctypes", "queues", "synchronize", "shared_memory", "managers", "heap")
)


class ForkUnsafeObject(NamedTuple):
    """An object that forked workers must not share: its kind, and its name in the application."""

    kind: str
    name: str


class ImportWatch:
    """Imports modules once, and compares the state of the process before and after.

    Attributes:
        made: The folders and the exclusively created files that the imports have made.
    """

    def __init__(self, *, is_worker: bool = False) -> None:
        # watches the files that the imports open for writing
        self._files = TruncationGuard(appends=is_worker)
        # this, `_descriptors` and `_random_state` are the state before the imports
        self._modules = set(sys.modules)
        self.made: set[str] = set()
        self._descriptors = open_descriptors()
        self._random_state = random.getstate()
        # the first line of the application that has drawn entropy or the process id, or empty
        self._id_location = ""

    def run(self, modules: Mapping[str, str | None]) -> None:
        """Import modules, each given with its file. A failure is ignored: the worker retries, and reports the error."""
        with contextlib.ExitStack() as stack:
            for owner, name in _ENTROPY:
                stack.enter_context(_observed(owner, name, self._on_entropy))
            stack.enter_context(_observed(os, "getpid", self._on_getpid))
            stack.enter_context(_observed(os, "mkdir", self._on_mkdir))
            stack.enter_context(_observed(os, "open", self._on_open))
            stack.enter_context(self._files.active())
            importlib.invalidate_caches()
            for name, file in modules.items():
                with contextlib.suppress(Exception, SystemExit):
                    _import(name, file)

    def shared(self) -> str:
        """Return the name of an object that the imports have made for all workers to share, or empty."""
        made = [*_process_shared(gc.get_objects()), *self._files.still_open]
        return self._name_of(made) if made else ""

    def leftover(self) -> ForkUnsafeObject | None:
        """Return an object from the imports that workers must not share, or None. It skips objects of `gc.freeze`."""
        if self._id_location or random.getstate() != self._random_state:
            return ForkUnsafeObject("a random generator or an id", self._id_location or "the module random")
        if path := next(filter(os.path.exists, self.made), ""):
            return ForkUnsafeObject("a temporary file", path)
        # `_thread._count` also sees threads that bypass `threading`
        if _thread._count() or threading.active_count() > 1:
            return ForkUnsafeObject("a thread", self._name_of(threading.enumerate()[::-1]))
        if self._leftover_object():
            gc.collect()  # the object may be uncollected garbage
        return self._leftover_object()

    def _leftover_object(self) -> ForkUnsafeObject | None:
        """Find a random generator, a child process or an open descriptor that workers must not share."""
        numpy_random = sys.modules.get("numpy.random")
        generators = generator_types()
        objects = gc.get_objects()
        # Each worker reseeds numpy's global generator, and `tempfile` reseeds its own.
        reseeded = {id(vars(it).get("_rng")) for it in objects if type(it) is _TEMPORARY_NAMES}
        reseeded.add(id(numpy_random and numpy_random.mtrand._rand._bit_generator))
        opened = open_descriptors() - self._descriptors
        if shared := set(map(id, _process_shared(objects))):
            opened = {it for it in opened if not _is_nameless(it)}
        # the objects that may hold an open descriptor; they only help to name it
        holders: list[Any] = []
        for it in objects:
            kind = type(it)  # `isinstance` would evaluate a lazy proxy
            if issubclass(kind, generators) and id(it) not in reseeded and not issubclass(kind, random.SystemRandom):
                return ForkUnsafeObject("a random generator", self._name_of([it]))
            if issubclass(kind, subprocess.Popen) and it.poll() is None:
                return ForkUnsafeObject("a child process", self._name_of([it]))
            if issubclass(kind, io.FileIO) and not it.closed and not it.readable() and _is_file(it.fileno()):
                opened.discard(it.fileno())  # workers write at one shared position
            elif (
                issubclass(kind, (io.BufferedReader, io.BufferedRandom, socket.socket)) or kind.__name__ == "Connection"
            ):
                holders += [] if id(it) in shared else [it]
            if issubclass(kind, logging.FileHandler):  # a worker logs through its node
                with contextlib.suppress(AttributeError, ValueError):
                    opened.discard(it.stream.fileno())
        if not opened:
            return None
        target = os.path.realpath(f"/dev/fd/{min(opened)}")
        return ForkUnsafeObject(
            "a connection or an open file", self._name_of(holders, target if _is_file(min(opened)) else "")
        )

    def _name_of(self, objects: list[Any], fallback: str = "") -> str:
        """Return the application's global variable that holds one of the objects, or else a description."""
        wanted = set(map(id, objects))
        # `PINNED.sources` has the application's own modules, as opposed to libraries
        for module in sorted((sys.modules.keys() - self._modules) & PINNED.sources.keys()):
            for name, value in vars(sys.modules[module]).items():
                if id(value) in wanted or (type(value) is io.TextIOWrapper and id(value.buffer) in wanted):
                    return f"{module}.{name}"
        if fallback or not objects:
            return fallback or "a descriptor"
        kind = type(objects[0])
        return str(objects[0].name) if issubclass(kind, io.IOBase) else f"a {kind.__module__}.{kind.__name__}"

    def _on_entropy(self, caller: types.FrameType, *_: Any) -> None:
        """Record a use of entropy by the body of an application's module.

        Other uses do not count, because libraries draw random values for their sentinels.
        """
        frame: types.FrameType | None = caller
        while frame is not None and frame.f_code.co_name != "<module>":
            if frame.f_globals.get("__package__") == "multiprocessing":  # the name of a lock or of shared memory
                return
            frame = frame.f_back
        if frame is not None:
            self._on_getpid(frame)

    def _on_getpid(self, caller: types.FrameType) -> None:
        """Record the first line at which an application's module obtains an id that each process needs for itself."""
        if (module := caller.f_globals.get("__name__")) in PINNED.sources:
            self._id_location = self._id_location or f"line {caller.f_lineno} of {module}"

    def _on_mkdir(self, caller: types.FrameType, path: Any = "", *_: Any) -> None:
        self.made.add(os.path.realpath(os.fsdecode(path)))

    def _on_open(self, caller: types.FrameType, path: Any = "", flags: int = 0, *_: Any) -> None:
        if flags & os.O_EXCL:
            self._on_mkdir(caller, path)


def open_descriptors() -> set[int]:
    """Return the descriptors of this process, without devices such as `/dev/urandom`."""
    found = set()
    for descriptor in map(int, os.listdir("/dev/fd")):
        with contextlib.suppress(OSError):  # the descriptor of the listing itself is closed
            if not stat.S_ISCHR(os.fstat(descriptor).st_mode):
                found.add(descriptor)
    return found


def _process_shared(objects: list[Any]) -> list[Any]:
    """Return the values, locks, queues and pipes of `multiprocessing`."""
    if "multiprocessing" not in sys.modules:
        return []
    kinds = {it for it in set(map(type, objects)) if it.__module__ in _SHARING_MODULES and it.__name__ != "Heap"}
    pipe = getattr(sys.modules.get("multiprocessing.connection"), "Connection", None)
    return [
        it for it in objects if type(it) in kinds or (type(it) is pipe and not it.closed and _is_nameless(it.fileno()))
    ]


def _is_file(descriptor: int) -> bool:
    return stat.S_ISREG(os.fstat(descriptor).st_mode)


def _is_nameless(descriptor: int) -> bool:
    """Return whether a descriptor is a pipe, a socket pair or shared memory."""
    found = os.fstat(descriptor)
    if stat.S_ISSOCK(found.st_mode):
        with socket.socket(fileno=os.dup(descriptor)) as duplicate, contextlib.suppress(OSError):
            return not duplicate.getsockname() and not duplicate.getpeername()
        return False
    # a file without a name, or a segment of `multiprocessing.shared_memory`
    is_memory = not found.st_nlink or os.path.realpath(f"/dev/fd/{descriptor}").startswith("/dev/shm/psm_")
    return stat.S_ISFIFO(found.st_mode) or is_memory


@contextlib.contextmanager
def _observed(owner: Any, name: str, observe: Callable[..., None]) -> Iterator[None]:
    """Within the block, pass the caller and the arguments of each successful call of a function to `observe`."""
    original = getattr(owner, name)
    is_active = True  # `from os import urandom` keeps the wrapper

    @functools.wraps(original)
    def wrapper(*arguments: Any, **keywords: Any) -> Any:
        result = original(*arguments, **keywords)
        if is_active:
            observe(sys._getframe(1), *arguments)
        return result

    # A class that keeps a built-in function as an attribute must not bind it.
    replacement = wrapper if isinstance(original, types.FunctionType) else staticmethod(wrapper)
    if original in os.supports_dir_fd:  # libraries check this set at their import
        os.supports_dir_fd.add(replacement)
    setattr(owner, name, replacement)
    try:
        yield
    finally:
        is_active = False
        if getattr(owner, name) is replacement:
            setattr(owner, name, original)


def _import(name: str, file: str | None) -> None:
    """Import a module by name. A module that the node has loaded from a path, as pytest may, is loaded from there."""
    try:
        importlib.import_module(name)
    except ModuleNotFoundError as error:
        spec = importlib.util.spec_from_file_location(name, file) if file else None
        # use the file only if the module itself or a parent package is missing, and not one of its imports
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
