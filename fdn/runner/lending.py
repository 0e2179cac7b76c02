"""A task that waits for another task lends its slot, so that parents cannot fill the slots that their children need."""

import contextvars
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import TypeVar

__all__ = ("lender_var", "with_lent_slot")

_T = TypeVar("_T")
# Set while a task runs. The block lends the task's slot, and takes it back at its end.
lender_var: contextvars.ContextVar[Callable[[], AbstractAsyncContextManager[None]] | None] = contextvars.ContextVar(
    "fdn_lender", default=None
)


async def with_lent_slot(wait: Awaitable[_T]) -> _T:
    """Await the end of another task. The running task, if there is one, lends its slot meanwhile."""
    if (lend := lender_var.get()) is None:
        return await wait
    async with lend():
        return await wait
