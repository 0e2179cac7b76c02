"""Sleeping by the clock of a given event loop, which may run in virtual time."""

import asyncio

__all__ = ("sleep_on",)


async def sleep_on(loop: asyncio.AbstractEventLoop, seconds: float) -> None:
    """Sleep for the given number of seconds."""
    done: asyncio.Future[None] = loop.create_future()
    timer = loop.call_later(seconds, _end, done)
    try:
        await done
    finally:
        timer.cancel()


def _end(done: "asyncio.Future[None]") -> None:
    if not done.done():  # otherwise the sleeper was cancelled in this same loop iteration
        done.set_result(None)
