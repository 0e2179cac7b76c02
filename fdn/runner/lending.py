"""A task that waits for another task lends its slot, so that parents cannot fill the slots that their children need."""

import contextvars
from collections.abc import Awaitable
from typing import TYPE_CHECKING, TypeAlias, TypeVar

if TYPE_CHECKING:
    from fdn.runner.slots import Holding

__all__ = ("AwaitedTask", "holding_var", "is_waiting_var", "with_lent_slot")

_T = TypeVar("_T")
AwaitedTask: TypeAlias = tuple[str, str]  # a name and an id
# The slots of the running task or step.
holding_var: "contextvars.ContextVar[Holding | None]" = contextvars.ContextVar("fdn_holding", default=None)
# What the running code waits for. A worker process tells its node, which has the slots.
is_waiting_var = contextvars.ContextVar[AwaitedTask | bool]("fdn_is_waiting", default=False)


async def with_lent_slot(wait: Awaitable[_T], awaited: AwaitedTask | bool = True) -> _T:
    """Await the end of another task. The running task, if there is one, lends its slots meanwhile."""
    if (holding := holding_var.get()) is not None:
        if not isinstance(awaited, bool):
            holding.awaited[wait] = awaited
        try:
            async with holding.lend():
                return await wait
        finally:
            holding.awaited.pop(wait, None)
    is_waiting_var.set(awaited)
    try:
        return await wait
    finally:
        is_waiting_var.set(False)
