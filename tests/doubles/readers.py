"""A reader for tests that only look at their events."""

from typing import Any


async def next_handled(subscription: Any, timeout: float = 60) -> Any:
    """Acknowledge and return the next event, or return None after the timeout."""
    if (event := await subscription.next(timeout)) is not None:
        event.mark_handled()
    return event
