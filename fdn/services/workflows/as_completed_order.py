"""A deterministic start order for the coroutines of `asyncio.as_completed` inside a workflow.

asyncio starts them in an order that depends on their memory addresses, which differ between replays. The workflow's
scheduler sorts them by the key from this module.
"""

import asyncio
import inspect
import sys
from typing import Any, Final

import msgspec

__all__ = ("rank_in_as_completed",)

_CODE: Final = asyncio.tasks._AsCompletedIterator.__init__.__code__  # type: ignore[attr-defined]
_SUSPENDS: Final = inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR


def rank_in_as_completed(coroutine: Any) -> list[bytes] | None:
    """Return a sort key that is stable across replays, or None unless `as_completed` is creating the task."""
    frame: Any = sys._getframe(3)  # the caller of `loop.create_task`, or a wrapper of that method
    while frame.f_globals is not vars(asyncio.tasks):
        # A wrapper is a plain function that `as_completed` does not call itself. Anything else is the workflow's code.
        if frame.f_code.co_flags & _SUSPENDS or (frame := frame.f_back) is None or frame.f_code is _CODE:
            return None
    while frame.f_code is not _CODE:
        if frame.f_globals is not vars(asyncio.tasks):
            return None
        frame = frame.f_back
    given = frame.f_locals[_CODE.co_varnames[1]]
    if isinstance(given, list | tuple):
        return [given.index(coroutine).to_bytes(8)]
    if not inspect.iscoroutine(coroutine):
        return []
    # The iterable has no usable order or is exhausted, so only the name and the arguments tell its coroutines apart.
    return [coroutine.__qualname__.encode(), *map(_content, inspect.getcoroutinelocals(coroutine).values())]


def _content(value: Any) -> bytes:
    try:
        return msgspec.msgpack.encode(value, order="deterministic", enc_hook=_public_state)
    except TypeError, ValueError, OverflowError, RecursionError:
        return b""


def _public_state(value: Any) -> Any:
    if inspect.isroutine(value) or inspect.isclass(value):
        return value.__qualname__
    return {key: it for key, it in getattr(value, "__dict__", {}).items() if not key.startswith("_")}
