"""Imports modules for workers, and finds what an import has left that forked workers must not share."""

import _thread
import contextlib
import functools
import gc
import importlib
import importlib.util
import logging
import os
import random
import stat
import subprocess
import sys
import tempfile
import threading
import types
import uuid
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from fdn.workers.pinned_code import PINNED

__all__ = ("ImportWatch", "open_descriptors")

_ENTROPY: Final = ((os, "urandom"), (random, "_urandom"), (random.Random, "seed"), (uuid, "uuid1"))
_TEMPORARY_NAMES: Final = vars(tempfile)["_RandomNameSequence"]


class ImportWatch:
    """Imports modules once, and compares the process before and after.

    Attributes:
        made: The folders and the exclusively created files that the imports have made.
    """

    def __init__(self) -> None:
        self.made: set[str] = set()
        self._descriptors = open_descriptors()
        self._random_state = random.getstate()
        self._has_id = False

    def run(self, modules: Mapping[str, str | None]) -> None:
        """Import modules, each given with its file. A worker repeats a failed import, and reports the error."""
        with contextlib.ExitStack() as stack:
            for owner, name in _ENTROPY:
                stack.enter_context(_observed(owner, name, self._on_entropy))
            stack.enter_context(_observed(os, "getpid", self._on_getpid))
            stack.enter_context(_observed(os, "mkdir", self._on_mkdir))
            stack.enter_context(_observed(os, "open", self._on_open))
            importlib.invalidate_caches()
            for name, file in modules.items():
                with contextlib.suppress(Exception, SystemExit):
                    _import(name, file)

    def leftover(self) -> str:
        """Return what the imports have left that workers must not share, or empty. It ignores frozen objects."""
        if self._has_id or random.getstate() != self._random_state:
            return "a random generator or an id"
        if any(map(os.path.exists, self.made)):
            return "a temporary file"
        if _thread._count() or threading.active_count() > 1:
            return "a thread"
        if self._leftover_object():
            gc.collect()  # garbage may hold it
        return self._leftover_object()

    def _leftover_object(self) -> str:
        numpy_random = sys.modules.get("numpy.random")
        generators = (random.Random, numpy_random.BitGenerator) if numpy_random else (random.Random,)
        objects = gc.get_objects()
        # Each worker seeds numpy's global generator anew, and `tempfile` does so with its own.
        reseeded = {id(vars(it).get("_rng")) for it in objects if type(it) is _TEMPORARY_NAMES}
        reseeded.add(id(numpy_random and numpy_random.mtrand._rand._bit_generator))
        opened = open_descriptors() - self._descriptors
        for it in objects:
            kind = type(it)  # `isinstance` would wake a lazy proxy
            if issubclass(kind, generators) and id(it) not in reseeded and not issubclass(kind, random.SystemRandom):
                return "a random generator"
            if issubclass(kind, subprocess.Popen) and it.poll() is None:
                return "a child process"
            if issubclass(kind, logging.FileHandler):  # a worker logs through its node
                with contextlib.suppress(AttributeError, ValueError):
                    opened.discard(it.stream.fileno())
        return "a connection or an open file" if opened else ""

    def _on_entropy(self, caller: types.FrameType, *_: Any) -> None:
        """Libraries draw random values for their sentinels, so only the body of an application's module counts."""
        frame: types.FrameType | None = caller
        while frame is not None and frame.f_code.co_name != "<module>":
            frame = frame.f_back
        self._has_id |= frame is not None and frame.f_globals.get("__name__") in PINNED.sources

    def _on_getpid(self, caller: types.FrameType) -> None:
        self._has_id |= caller.f_globals.get("__name__") in PINNED.sources

    def _on_mkdir(self, caller: types.FrameType, path: Any = "", *_: Any) -> None:
        self.made.add(os.path.realpath(os.fsdecode(path)))

    def _on_open(self, caller: types.FrameType, path: Any = "", flags: int = 0, *_: Any) -> None:
        if flags & os.O_EXCL:
            self._on_mkdir(caller, path)


def open_descriptors() -> set[int]:
    """Return the descriptors of this process, without devices such as `/dev/urandom`."""
    found = set()
    for descriptor in map(int, os.listdir("/dev/fd")):
        with contextlib.suppress(OSError):  # that of the listing is closed
            if not stat.S_ISCHR(os.fstat(descriptor).st_mode):
                found.add(descriptor)
    return found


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
    standing = wrapper if isinstance(original, types.FunctionType) else staticmethod(wrapper)
    if original in os.supports_dir_fd:  # libraries ask at their import
        os.supports_dir_fd.add(standing)
    setattr(owner, name, standing)
    try:
        yield
    finally:
        is_active = False
        if getattr(owner, name) is standing:
            setattr(owner, name, original)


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
