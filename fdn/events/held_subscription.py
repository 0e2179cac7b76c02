"""The program's own reference to an iterated subscription, whose loss closes the subscription.

The node refers to each open subscription, so Python never frees one. The program therefore gets a second object with
the same attribute dictionary. That costs a read no forwarding call.
"""

import contextlib
import contextvars
from collections.abc import Callable
from typing import Any

from fdn.events.subscriptions import Subscription

__all__ = ("HeldSubscription",)


class HeldSubscription(Subscription[Any]):
    """A subscription that closes when the program has read it, and then drops it."""

    __slots__ = ("_original",)

    def __init__(self, original: Subscription[Any]) -> None:
        self.__dict__ = original.__dict__
        self._original = original

    def __del__(self) -> None:
        if not self._closed and (self._has_looped or self._has_waited or self._reads):
            with contextlib.suppress(RuntimeError):  # the loop has ended
                self._loop.call_soon_threadsafe(self._original._close_abandoned, context=contextvars.Context())

    # The node knows only the original, and must not refer to this object.

    def __eq__(self, other: object) -> bool:
        return other is self or other is self._original

    def __hash__(self) -> int:
        return hash(self._original)

    @property
    def _on_more(self) -> Callable[[], None]:
        return self._original._on_more

    def _leave(self) -> None:
        self._original._leave()

    async def drain(self) -> None:
        """End the subscription without losing events. Return when the members have stopped sending."""
        await self._original.drain()
