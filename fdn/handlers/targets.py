"""Finds the handlers of a served class, instance or function. Nodes and clients share this module."""

import asyncio
import functools
import inspect
import weakref
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import ConfigError

if TYPE_CHECKING:
    from fdn.runner.function_executor import FunctionExecutor

__all__ = ("IDEMPOTENT_ATTRIBUTE", "handlers_of", "is_idempotent", "short_name", "unlimited_error")

IDEMPOTENT_ATTRIBUTE: Final = "fdn_idempotent"


def handlers_of(
    name: str, target: Any, arguments: Mapping[str, object], only_thread: "FunctionExecutor | None"
) -> dict[str, Callable[..., Any]]:
    """Return the handlers of the service `name` by their full names. A class is instantiated with `arguments`.

    Args:
        only_thread: The executor of a service with `threads=1`, or None.

    Raises:
        ConfigError: The class has no public method.
    """
    if inspect.isroutine(target) or isinstance(target, functools.partial):
        return {name: target}
    instance = _build(name, target, arguments, only_thread) if inspect.isclass(target) else target
    kind = type(instance)
    found = [it for it in sorted(dir(kind)) if not it.startswith("_") and inspect.isroutine(getattr(kind, it))]
    if not found:
        raise ConfigError(
            f"service {name!r}: {kind.__name__} has no public method", hint="give it one, or pass a function"
        )
    return {f"{name}.{it}": getattr(instance, it) for it in found}


def is_idempotent(handler: Callable[..., Any]) -> bool:
    """Return whether a handler is marked with `fdn.idempotent`."""
    underlying = handler.func if isinstance(handler, functools.partial) else handler
    return bool(getattr(underlying, IDEMPOTENT_ATTRIBUTE, False))


def short_name(service: str, target: str) -> str:
    """Return a handler's name in an offer: the method's name, or the service's name for a function."""
    return target if target == service else target.rpartition(".")[2]


def unlimited_error(name: str) -> ConfigError:
    """Return the error of a service whose `handler_timeout` can stop none of its handlers."""
    return ConfigError(
        f"service {name!r} has a handler_timeout, and only plain `def`s that run on the event loop",
        hint="make them `async def`, or pass threads= or processes=",
    )


def _build(name: str, kind: type, arguments: Mapping[str, object], only_thread: "FunctionExecutor | None") -> Any:
    """Instantiate a class, on the thread of its methods if they all run on the same one."""
    build = functools.partial(kind, **arguments)
    # Without a running loop, the service only checks a declaration.
    if only_thread is None or asyncio._get_running_loop() is None:
        return build()
    from fdn.handlers.thread_construction import build_on_thread, has_only_plain_methods

    if not has_only_plain_methods(kind):
        return build()
    weakref.finalize(only_thread, only_thread.threads.end).atexit = False  # a refused service is never closed
    return build_on_thread(name, only_thread.threads, build)
