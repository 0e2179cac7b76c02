"""Awaits results and runs tasks for code that both clients share. The blocking client must not import asyncio."""

import functools
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import asyncio

__all__ = ("end_task", "load_asyncio", "load_starter", "resolved", "start_task")


async def resolved(result: Any) -> Any:
    """Await `result` if it is awaitable, and else return it. Shared code so accepts both clients' methods."""
    return await result if hasattr(result, "__await__") else result


@functools.cache
def load_asyncio() -> Any:
    """Import asyncio at the first use. An import statement would cost a microsecond in every method."""
    import asyncio

    return asyncio


def start_task(work: Coroutine[Any, Any, Any], loop: Any = None, *, name: str) -> "asyncio.Task[None]":
    """Call `fdn.scopes.background.start_task`, whose module imports asyncio."""
    return load_starter()(work, loop, name=name)


@functools.cache
def load_starter() -> "Callable[..., asyncio.Task[None]]":
    """Import `fdn.scopes.background.start_task` at the first use."""
    from fdn.scopes import background

    return background.start_task


async def end_task(task: "asyncio.Task[None]") -> None:
    """Cancel a task, and wait until it has ended. Do nothing if it is the current task."""
    import asyncio

    if task is not asyncio.current_task():
        task.cancel()
        await asyncio.wait([task])
