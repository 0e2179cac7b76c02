"""Sleeping by the clock of a given event loop, which may run in virtual time."""

import asyncio

from fdn.scopes.background import settle

__all__ = ("sleep_on",)


async def sleep_on(loop: asyncio.AbstractEventLoop, seconds: float) -> None:
    """Sleep for the given number of seconds."""
    done: asyncio.Future[None] = loop.create_future()
    timer = loop.call_later(seconds, settle, done)
    try:
        await done
    finally:
        timer.cancel()
