"""Slot lending: a task that waits for another task frees its concurrency slots meanwhile.

Otherwise waiting parents could occupy all slots that their children need, and deadlock.
"""

import contextvars
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final, TypeAlias, TypeVar

if TYPE_CHECKING:
    from fdn.runner.slots import HeldSlots

from fdn.values.monotonic_clock import monotonic

__all__ = ("AwaitedTask", "holding_var", "is_waiting_var", "wait_in_slices", "with_lent_slot")

_T = TypeVar("_T")
_SLICE_S: Final = 0.25
AwaitedTask: TypeAlias = tuple[str, str]  # a name and an id
# The slots of the running task or step.
holding_var: "contextvars.ContextVar[HeldSlots | None]" = contextvars.ContextVar("fdn_holding", default=None)
# The task that the running code waits for; True if it is unknown, False if there is no wait. A worker process sends
# this value to its node, which holds the slots.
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


def wait_in_slices(wait: Callable[[float], object], ends_at: float) -> None:
    """Repeat a blocking wait until it returns true, or until the monotonic time `ends_at`.

    A timeout or a cancellation reaches a task's thread only between two blocking calls.
    """
    while (left_s := ends_at - monotonic()) > 0 and not wait(min(left_s, _SLICE_S)):
        pass
