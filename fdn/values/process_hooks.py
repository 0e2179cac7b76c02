"""Installs and removes fdn's hooks in the host process: finders, wrapped methods, task factories, a collector callback.

Several holders, such as the nodes of one process, share each hook. The last holder's `release` removes it.
docs/reference/host-process.md lists every hook.
"""

import asyncio
import contextlib
import gc
import os
import sys
import threading
import types
import weakref
from collections.abc import Callable, Hashable
from importlib.machinery import PathFinder
from typing import Any, Final, TypeAlias

__all__ = ("ProcessHooks",)

_Method: TypeAlias = Callable[..., Any]


class _Hook:
    """One installed hook. `undo` holds the steps that remove it."""

    def __init__(self) -> None:
        self.holders = 0
        self.undo = contextlib.ExitStack()


class _TaskFactory:
    """A task factory that calls `around` with the loop's former factory."""

    def __init__(self, loop: asyncio.AbstractEventLoop, around: _Method) -> None:
        self.around = around
        self.former = loop.get_task_factory()
        # `start_task` takes its quick path under a factory that is a method of the loop.
        self._make: _Method = self.former or types.MethodType(_default_task, loop)

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        return self.around(self._make, *arguments, **keywords)

    def __getattr__(self, name: str) -> Any:
        """Show the former factory's attributes, by which anyio recognises an eager factory."""
        return getattr(self._make, name)


def _default_task(loop: asyncio.AbstractEventLoop, _: object, work: Any, **options: Any) -> "asyncio.Task[Any]":
    return asyncio.Task(work, loop=loop, **options)


# The table is weak, so that it does not keep the loop of an abandoned node alive.
_installed: Final = weakref.WeakValueDictionary[Hashable, _Hook]()
_locks: "Final[dict[int, threading.RLock]]" = {}  # by process id, because a fork may copy a held lock


class ProcessHooks:
    """The hooks that one holder needs."""

    def __init__(self) -> None:
        self._held: dict[Hashable, _Hook] = {}

    def add_finder(self, finder: Any, *, is_first: bool = True, lifespan: Callable[[], Any] | None = None) -> None:
        """Put a finder into `sys.meta_path`.

        Args:
            is_first: False puts it right before Python's own finder of files, so that other import hooks come first.
            lifespan: Returns a context manager, which stays entered while the finder is installed.
        """

        # Both steps make a new list. Otherwise an import on another thread could skip a finder.
        def remove() -> None:
            sys.meta_path = [it for it in sys.meta_path if it is not finder]

        def install(hook: _Hook) -> None:
            if lifespan is not None:
                hook.undo.enter_context(lifespan())
            others: list[Any] = [it for it in sys.meta_path if it is not finder]
            place = 0 if is_first or PathFinder not in others else others.index(PathFinder)
            sys.meta_path = [*others[:place], finder, *others[place:]]
            hook.undo.callback(remove)

        self._hold(id(finder), install)

    def add_collector_callback(self, callback: _Method) -> None:
        """Put a callback into `gc.callbacks`."""

        def remove() -> None:
            with contextlib.suppress(ValueError):  # the program has cleared the list
                gc.callbacks.remove(callback)

        def install(hook: _Hook) -> None:
            remove()  # an abandoned holder may have left it
            gc.callbacks.append(callback)
            hook.undo.callback(remove)

        self._hold(id(callback), install)

    def wrap_method(self, target: object, name: str, around: _Method) -> None:
        """Make a method of a class or an object call `around(method, *arguments)`.

        Another library may wrap the method later. Its wrapper outlasts `release`, and fdn's wrapper then only forwards.
        """

        def install(hook: _Hook) -> None:
            method = getattr(target, name)
            is_inherited = name not in getattr(target, "__dict__", ())

            def wrapper(*arguments: Any, **keywords: Any) -> Any:
                return around(method, *arguments, **keywords) if hook.holders else method(*arguments, **keywords)

            def restore() -> None:
                if getattr(target, name) is not wrapper:
                    return
                if is_inherited:
                    delattr(target, name)
                else:
                    setattr(target, name, method)

            with contextlib.suppress(AttributeError):  # an object that is written in C may take no new attribute
                setattr(target, name, wrapper)
            hook.undo.callback(restore)

        self._hold((id(target), name, around), install)

    def wrap_task_factory(self, loop: asyncio.AbstractEventLoop, around: _Method) -> None:
        """Make a loop create each task with `around(factory, loop, coroutine, **options)`.

        A factory that the program sets later outlasts `release`. If it calls fdn's factory, `around` stays in use.
        """
        found = loop.get_task_factory()
        factory = found if isinstance(found, _TaskFactory) and found.around is around else _TaskFactory(loop, around)

        def restore() -> None:
            if loop.get_task_factory() is factory:
                loop.set_task_factory(factory.former)

        def install(hook: _Hook) -> None:
            loop.set_task_factory(factory)
            hook.undo.callback(restore)

        self._hold(id(factory), install)

    def release(self) -> None:
        """Remove each hook that has no other holder. Idempotent."""
        with _lock():
            while self._held:
                key, hook = self._held.popitem()
                hook.holders -= 1
                if not hook.holders:
                    del _installed[key]
                    hook.undo.close()

    def _hold(self, key: Hashable, install: Callable[[_Hook], None]) -> None:
        with _lock():
            if key in self._held:
                return
            if (hook := _installed.get(key)) is None:
                install(hook := _Hook())
                _installed[key] = hook
            hook.holders += 1
            self._held[key] = hook


def _lock() -> "threading.RLock":
    return _locks.setdefault(os.getpid(), threading.RLock())
