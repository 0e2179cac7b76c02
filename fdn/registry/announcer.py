"""Publishes this node's services and subscriptions, which travel to every member as one record.

In the record, an *offer* describes one service, and an *interest* one subscription. Composing the record takes time in
proportion to its size. While it has few services, every change is published at once. Otherwise a changed service takes
effect locally at once, and the members get all changes of 50 ms in one record. A large record takes at most a quarter
of the loop's time, because the changes that arrive meanwhile share the next one.

A member of the last release accepts 64 KiB. While one lives, a larger record leaves out the offers' clients, so that
callers route by node.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection
from typing import Final

import msgspec
from msgspec.structs import replace

from fdn.errors import Overloaded
from fdn.messages.offers import Interest, Offer, Offers, encode_offers
from fdn.runtime.membership.own_record import LARGE_OFFERS_BYTES_MAX, OFFERS_BYTES_MAX
from fdn.runtime.membership.version_gate import has_format, oldest_running
from fdn.runtime.membership.view import EMPTY_VIEW, View
from fdn.scopes.background import cancel

__all__ = ("RecordAnnouncer",)

_log = logging.getLogger(__name__)
_AT_ONCE_SERVICES_MAX: Final = 16
_BATCH_S: Final = 0.05
_AT_ONCE_BYTES_MAX: Final = 16 * 1024
_PAUSE_FACTOR: Final = 3  # the pause after a large record, as a multiple of the time that it took
_BURST_BYTES_PER_S: Final = 500_000  # of records that several changes share, because every member reads each one
_FRAMING_BYTES: Final = 32  # the names and lengths of the record's lists


class RecordAnnouncer:
    """Keeps this node's published record up to date. All methods run on the user's loop.

    Args:
        compose_one: Returns the offer of one service, or None if the service has ended.
        interests: Returns the events that this node subscribes to.
        of_clients: Returns the names that this node's clients serve, and the events that they subscribe to.
        moving: Returns those of the clients that have yet to move from this node, while it drains.
        send: Passes `gossiped` to the members, and `encoded` to this node's own directory.
        apply_here: Passes one changed offer to this node's own directory.

    Attributes:
        encoded: The record that was published last.
        is_offering: Whether the node has started. Until then the record holds only what its clients offer.
    """

    def __init__(
        self,
        compose: Callable[[], Offers],
        compose_one: Callable[[str], Offer | None],
        interests: Callable[[], tuple[Interest, ...]],
        of_clients: Callable[[], tuple[Collection[str], Collection[tuple[str, str]]]],
        moving: Callable[[], tuple[Collection[str], Collection[tuple[str, str]]]],
        send: Callable[[], None],
        apply_here: Callable[[str, Offer | None], None],
    ) -> None:
        self._compose = compose
        self._compose_one = compose_one
        self._interests = interests
        self._of_clients = of_clients
        self._moving = moving
        self._send = send
        self._apply_locally = apply_here
        self._published = Offers()
        self._unpublished_bytes = 0
        self._batch: asyncio.TimerHandle | None = None
        self._view = EMPTY_VIEW
        self._bytes_max = OFFERS_BYTES_MAX
        self._pause_ends_at = 0.0
        self._waiters: list[asyncio.Future[None]] = []  # for the next record
        self._confirmations: dict[float, asyncio.Future[tuple[str, ...]]] = {}  # of the last record, by timeout
        self.encoded = self.gossiped = encode_offers(self._published)
        self.is_offering = False

    def publish(self, *, only_interests: bool = False) -> None:
        """Publish the record now. With `only_interests`, services that have not changed are not composed again.

        Raises:
            Overloaded: The record is larger than members accept. They keep the previous one.
        """
        loop = asyncio.get_running_loop()
        began = loop.time()
        offers = self._published if only_interests and not self._unpublished_bytes else self._services()
        whole = self._with_interests(offers)
        encoded = gossiped = encode_offers(whole)
        self._bytes_max = self._accepted_bytes() if len(encoded) > OFFERS_BYTES_MAX else OFFERS_BYTES_MAX
        if len(encoded) > self._bytes_max:
            # The marks of moving clients give way too, because the members must learn of the drain.
            forms = (encode_offers(_without_clients(it)) for it in (whole, _without_marks(whole)))
            gossiped = next((it for it in forms if len(it) <= self._bytes_max), encoded)
        # A record may shrink towards a limit that has fallen.
        if len(gossiped) > max(self._bytes_max, len(self.gossiped)):
            raise Overloaded(
                f"this node's services and subscriptions take {len(encoded)} bytes; members accept {self._bytes_max}",
                hint="prefer few subscriptions with wide patterns, and services with few labels",
            )
        self._cancel_batch()
        self._published, self.encoded, self.gossiped, self._unpublished_bytes = offers, encoded, gossiped, 0
        self._confirmations = {}
        self._send()
        burst_s = len(encoded) / _BURST_BYTES_PER_S if len(self._waiters) > 1 else 0.0
        self._pause_ends_at = loop.time() + max(_PAUSE_FACTOR * (loop.time() - began), burst_s)
        self._wake(None)

    async def publish_soon(self, *, only_interests: bool = False) -> None:
        """Do `publish`, but share a large record with the other changes until the end of the pause."""
        if len(self.encoded) <= _AT_ONCE_BYTES_MAX:
            self.publish(only_interests=only_interests)
            return
        self._unpublished_bytes += not only_interests  # any count makes the next record compose the services
        self._waiters.append(published := asyncio.get_running_loop().create_future())
        if len(self._waiters) == 1:
            self._cancel_batch()
            self._publish_after(0.0)
        await published

    async def confirmed(self, timeout_s: float, confirm: Callable[[], Awaitable[tuple[str, ...]]]) -> tuple[str, ...]:
        """Return the result of `confirm`. The changes of one record share it, because members answer few at once."""
        confirmations = self._confirmations
        while (shared := confirmations.get(timeout_s)) is not None:
            await asyncio.wait([shared])
            if not shared.cancelled():
                return shared.result()
        shared = confirmations[timeout_s] = asyncio.get_running_loop().create_future()
        try:
            shared.set_result(await confirm())
        finally:
            del confirmations[timeout_s]
            shared.cancel()  # if it has no result, one of the others asks
        return shared.result()

    def on_view(self, view: View) -> None:
        """Follow the size that the living members accept."""
        self._view = view
        if len(self.encoded) > OFFERS_BYTES_MAX and self._bytes_max != self._accepted_bytes():
            self._publish_after(0.0)

    def _accepted_bytes(self) -> int:
        is_large = has_format(oldest_running(self._view.members.values()), "client_instances")
        return LARGE_OFFERS_BYTES_MAX if is_large else OFFERS_BYTES_MAX

    def service_changed(self, service: str) -> None:
        """Publish that one service has begun, changed or ended.

        Raises:
            Overloaded: The record is larger than members accept. They keep the previous one.
        """
        # `aside` holds the record's services that must not be called: external ones, and those that are not ready.
        if not self.is_offering or len(self._published.services) + len(self._published.aside) < _AT_ONCE_SERVICES_MAX:
            self.publish()
            return
        offer = self._compose_one(service)
        self._unpublished_bytes += len(msgspec.msgpack.encode(offer))
        if len(self.encoded) + self._unpublished_bytes + _FRAMING_BYTES > self._bytes_max:
            self.publish()  # the estimate is too large: check the exact size
            return
        self._apply_locally(service, offer)
        self._publish_after(_BATCH_S)

    def bytes_left(self) -> int:
        """Return the free bytes in the record for further services."""
        return self._accepted_bytes() - len(encode_offers(self._with_interests(self._services())))

    async def close(self) -> None:
        """Drop the changes that wait to be published."""
        self._cancel_batch()
        self._wake(None)

    def _services(self) -> Offers:
        if self.is_offering:
            return self._compose()
        if not (names := self._of_clients()[0]):
            return Offers()
        return Offers(tuple(it for it in self._compose().services if it.name in names))

    def _with_interests(self, offers: Offers) -> Offers:
        interests = self._interests()
        if not self.is_offering:
            wanted = self._of_clients()[1]
            interests = tuple(it for it in interests if (it.pattern, it.queue) in wanted)
        names, patterns = self._moving()
        if patterns:
            interests = tuple(replace(it, moving=(it.pattern, it.queue) in patterns) for it in interests)
        moving = tuple(it.name for it in offers.services if it.name in names) if names else ()
        return replace(offers, interests=interests, moving=moving)

    def _publish_after(self, delay_s: float) -> None:
        if self._batch is None:
            loop = asyncio.get_running_loop()
            self._batch = loop.call_at(max(loop.time() + delay_s, self._pause_ends_at), self._publish_batch)

    def _cancel_batch(self) -> None:
        cancel(self._batch)
        self._batch = None

    def _publish_batch(self) -> None:
        self._batch = None
        try:
            self.publish(only_interests=True)
        except Overloaded as error:  # a subscription or a check's note used up the space; the next change retries
            if not self._waiters:
                _log.warning("members do not know the newest services of this node: %s", error)
            self._wake(error)

    def _wake(self, error: Overloaded | None) -> None:
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_exception(error) if error else waiter.set_result(None)


def _without_clients(offers: Offers) -> Offers:
    services, aside = (tuple(replace(it, clients=()) for it in each) for each in (offers.services, offers.aside))
    interests = tuple(it if it.queue else replace(it, members=()) for it in offers.interests if not it.lost)
    return replace(offers, services=services, aside=aside, interests=interests)


def _without_marks(offers: Offers) -> Offers:
    return replace(offers, interests=tuple(replace(it, moving=False) for it in offers.interests), moving=())
