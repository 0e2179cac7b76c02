"""The time limit of a member's wait to send a cast or event.

The default timeout limits only the time in which the receiver makes no progress. A limit that the program has written,
as `fdn.deadline` or as `calls.timeout_s`, is fixed.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Final

from fdn.scopes.context import get_scope
from fdn.settings import CallSettings

__all__ = ("AtMostOnceDeadline", "SoftDeadline", "extended", "send_deadline", "timeout_at", "wait_until")

_DEFAULT_TIMEOUT_S: Final = CallSettings().timeout_s


class SoftDeadline(float):
    """A loop time at which a wait ends, unless the receiver makes progress. A plain float is a fixed deadline."""

    __slots__ = ()


class AtMostOnceDeadline(SoftDeadline):
    """The soft deadline of an at-most-once event. A report with `only_runs` does not extend it."""

    __slots__ = ()


def send_deadline(now: float, timeout_s: float, kind: type[SoftDeadline] = SoftDeadline) -> float:
    """Return the deadline of a cast or event that the running code sends now."""
    if (scope := get_scope()) is not None and scope.deadline_at:
        return scope.deadline_at
    return kind(now + timeout_s) if timeout_s == _DEFAULT_TIMEOUT_S else now + timeout_s


def extended(deadline_at: float, progress_at: float) -> float:
    """Return a deadline as it stands after the receiver's progress at the given time."""
    if not isinstance(deadline_at, SoftDeadline):
        return deadline_at
    return type(deadline_at)(max(deadline_at, progress_at + _DEFAULT_TIMEOUT_S))


async def wait_until(woken: asyncio.Event, due_at: float) -> None:
    """Wait until an event is set anew, or until the given loop time."""
    woken.clear()
    timer = asyncio.get_running_loop().call_at(due_at, woken.set)
    try:
        await woken.wait()
    finally:
        timer.cancel()


@contextlib.asynccontextmanager
async def timeout_at(deadline_at: Callable[[], float]) -> AsyncIterator[None]:
    """Act as `asyncio.timeout_at`, for a deadline that may move. The waiting task keeps its place in any line."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def check(due_at: float) -> None:
        nonlocal timer
        if (later := deadline_at()) > due_at:
            timer = loop.call_at(later, check, later)
        else:
            timeout.reschedule(due_at)

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_at(first := deadline_at(), check, first)
        try:
            yield
        finally:
            timer.cancel()
