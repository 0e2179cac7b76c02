"""What the tests of messaging begin with."""

import asyncio
from typing import Any

import fdn


def app(concurrency: int | None = None, mailbox_max: int | None = None, **services: Any) -> fdn.App:
    made = fdn.App()
    for name, target in services.items():
        made.service(name, concurrency=concurrency, mailbox_max=mailbox_max)(target)
    return made


async def payloads(subscription: fdn.Subscription[Any], count: int) -> list[Any]:
    """The next events, and gaps as they are."""
    async with asyncio.timeout(30):
        events = [await anext(subscription) for _ in range(count)]
    return [event if isinstance(event, fdn.Gap) else event.payload for event in events]
