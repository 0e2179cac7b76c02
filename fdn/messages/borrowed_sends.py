"""Sends casts and events whose payload holds memory that the sender may refill (`fdn.transports.buffer_ownership`).

A copy in the send queue would double the cost of a large message. So the sender waits a moment for the message to
leave, which copies it into the socket or into shared memory. The queue gets a copy only if the receiver is too slow.

A `Parcel` is a body with attached buffers. While its `departures` is a list, each queue that keeps the parcel adds a
future, which is done when the parcel has left. `snapshot` replaces the borrowed buffers with copies. A *lent* parcel
needs no wait, because its buffers may be read until the sender's next `flush`.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeVar

from fdn.messages.completed_future import CompletedFuture
from fdn.runtime.data.send_options import SendOptions
from fdn.transports.buffer_ownership import lent_parcel, snapshot
from fdn.transports.parcel import Parcel

__all__ = ("send_borrowed", "send_with_options")

T = TypeVar("T")
_SLOW_BYTES_PER_S: Final = 100e6  # behind a slower link or receiver, a copy costs no throughput


def send_borrowed(
    send: Callable[[str, Parcel], Awaitable[T]], to: str, parcel: Parcel, eager_bytes: int
) -> Awaitable[T]:
    """Send a parcel without options. Up to `eager_bytes`, it is sent or copied before any `await`."""
    if len(parcel) > eager_bytes:
        return _send_and_wait(send, to, parcel)
    departures = parcel.departures = []
    sent = send(to, parcel)
    parcel.departures = None
    if not isinstance(sent, CompletedFuture):  # it may not have reached a queue
        snapshot(parcel)
    return _wait_for_departure(sent, departures, len(parcel)) if departures else sent


def send_with_options(
    send: Callable[..., Awaitable[T]], to: str, parcel: Parcel, options: SendOptions | None
) -> Awaitable[T]:
    """Send a parcel as its options ask: lent, copied at once for a sender that must not wait, or borrowed."""
    if options is not None and options.lends:
        return send(to, lent_parcel(parcel), options)
    if options is not None and (options.latest or options.refuse):
        return send(to, parcel, options)
    return _send_and_wait(send, to, parcel, options)


async def _send_and_wait(send: Callable[..., Awaitable[T]], to: str, parcel: Parcel, *arguments: Any) -> T:
    """Return when every queue has sent the parcel, or has a copy of it."""
    departures = parcel.departures = []
    try:
        return await _wait_for_departure(send(to, parcel, *arguments), departures, len(parcel))
    finally:
        parcel.departures = None
        if not all(each.done() for each in departures):
            snapshot(parcel)


async def _wait_for_departure(sent: Awaitable[T], departures: list[asyncio.Future[None]], size: int) -> T:
    """Await a send, and then wait for the parcel to leave its queues, at most for the time that a slow link needs."""
    result = await sent
    if departures:
        await asyncio.wait(departures, timeout=size / _SLOW_BYTES_PER_S)
    return result
