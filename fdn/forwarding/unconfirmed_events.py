"""The at-least-once events that are on their way to a client's subscription without a queue group.

No other subscriber can take such an event over. So the node keeps it until the client's window shows its arrival.
A client that has lost its connection says in its next SUBSCRIBE how many events it has got, and gets the others again.
That serves the events that no publisher sends again: see `fdn.events.delivery.client_copies`.
"""

import asyncio
import collections
from typing import NamedTuple

from fdn.forwarding.client_window import warn_of_unconfirmed
from fdn.scopes.background import cancel
from fdn.transports.wire.envelope import Envelope

__all__ = ("LostSubscriptions", "SentEvents", "UnconfirmedEvents")

_Key = tuple[str, int, int]  # the client's id, the epoch of its connection, and the subscription's id


class SentEvents(NamedTuple):
    """One EVENT or RUN. `total` is the number of the subscription's events on this connection, up to its last one."""

    envelope: Envelope
    events: int
    total: int
    follows: bool = False  # whether the publisher sends the event again, so that it is not lost with this copy


class UnconfirmedEvents(collections.deque[SentEvents]):
    """The unconfirmed envelopes of one subscription, oldest first. The client's window bounds them."""

    def confirm(self, total: int) -> None:
        """Forget the envelopes among the first `total` events of the connection."""
        while self and self[0].total <= total:
            self.popleft()

    def payload_bytes(self) -> int:
        """Return the size of all bodies."""
        return sum(len(it.envelope.body) for it in self)


class LostSubscriptions:
    """Keeps the unconfirmed events of lost connections for `wait_s`, and then logs them.

    Beyond `bytes_max` of payloads in total, it gives up the oldest connections early.
    """

    def __init__(self, wait_s: float, bytes_max: int, loop: asyncio.AbstractEventLoop) -> None:
        self._wait_s = wait_s
        self._bytes_max = bytes_max
        self._bytes = 0
        self._loop = loop
        self._kept: dict[_Key, tuple[str, UnconfirmedEvents, asyncio.TimerHandle]] = {}

    def keep(self, key: _Key, pattern: str, unconfirmed: UnconfirmedEvents) -> None:
        """Keep a subscription's events for the return of its client."""
        self._give_up(key)
        self._kept[key] = pattern, unconfirmed, self._loop.call_later(self._wait_s, self._give_up, key)
        self._bytes += unconfirmed.payload_bytes()
        while self._bytes > self._bytes_max:
            self._give_up(next(iter(self._kept)))

    def resume(self, key: _Key, pattern: str, received: int) -> UnconfirmedEvents:
        """Return the kept events after the first `received` of their connection, as the first events of a new one."""
        resumed = UnconfirmedEvents()
        if key not in self._kept or self._kept[key][0] != pattern:
            return resumed
        _, unconfirmed = self._remove(key)
        unconfirmed.confirm(received)
        total = expiring = 0
        for envelope, events, _, follows in unconfirmed:
            # A deadline travels as the time that is left, so a second send would extend it.
            if envelope.deadline_ms:
                expiring += 0 if follows else events
            else:
                total += events
                resumed.append(SentEvents(envelope, events, total, follows))
        warn_of_unconfirmed(expiring, "event", pattern, key[0])
        return resumed

    def close(self) -> None:
        """Log all kept events."""
        for key in list(self._kept):
            self._give_up(key)

    def _remove(self, key: _Key) -> tuple[str, UnconfirmedEvents]:
        pattern, unconfirmed, timer = self._kept.pop(key)
        cancel(timer)
        self._bytes -= unconfirmed.payload_bytes()
        return pattern, unconfirmed

    def _give_up(self, key: _Key) -> None:
        if key in self._kept:
            pattern, unconfirmed = self._remove(key)
            warn_of_unconfirmed(sum(it.events for it in unconfirmed if not it.follows), "event", pattern, key[0])
