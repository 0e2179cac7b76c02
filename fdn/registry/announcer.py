"""Publishes this node's services and subscriptions, which travel to every member as one record.

In the record, an *offer* describes one service, and an *interest* one subscription. Composing the record takes time in
proportion to its size. While it has few services, every change is published at once. Otherwise a changed service takes
effect locally at once, and the members get all changes of 50 ms in one record.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from typing import Final

import msgspec

from fdn.errors import Overloaded
from fdn.messages.offers import Interest, Offer, Offers, encode_offers
from fdn.messages.record_acks import OFFERS_BYTES_MAX
from fdn.scopes.background import cancel

__all__ = ("RecordAnnouncer",)

_log = logging.getLogger(__name__)
_AT_ONCE_SERVICES_MAX: Final = 16
_BATCH_S: Final = 0.05
_FRAMING_BYTES: Final = 32  # the names and lengths of the record's lists


class RecordAnnouncer:
    """Keeps this node's published record up to date. All methods run on the user's loop.

    Args:
        compose: Returns the offers of all services.
        compose_one: Returns the offer of one service, or None if the service has ended.
        interests: Returns the events that this node subscribes to.
        of_clients: Returns the names that this node's clients serve, and the events that they subscribe to.
        moving: Returns those of the clients that have yet to move from this node, while it drains.
        send: Passes `encoded` to the members and to this node's own directory.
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
        of_clients: Callable[[], tuple[Collection[str], Collection[Interest]]],
        moving: Callable[[], tuple[Collection[str], Collection[Interest]]],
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
        self.encoded = encode_offers(self._published)
        self.is_offering = False

    def publish(self, *, only_interests: bool = False) -> None:
        """Publish the record now. With `only_interests`, services that have not changed are not composed again.

        Raises:
            Overloaded: The record is larger than members accept. They keep the previous one.
        """
        offers = self._published if only_interests and not self._unpublished_bytes else self._services()
        encoded = self._encode(offers)
        if len(encoded) > OFFERS_BYTES_MAX:
            raise Overloaded(
                f"this node's services and subscriptions take {len(encoded)} bytes; members accept {OFFERS_BYTES_MAX}",
                hint="prefer few subscriptions with wide patterns, and services with few labels",
            )
        self._cancel_batch()
        self._published, self.encoded, self._unpublished_bytes = offers, encoded, 0
        self._send()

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
        if len(self.encoded) + self._unpublished_bytes + _FRAMING_BYTES > OFFERS_BYTES_MAX:
            self.publish()  # the estimate is too large: check the exact size
            return
        self._apply_locally(service, offer)
        if self._batch is None:
            self._batch = asyncio.get_running_loop().call_later(_BATCH_S, self._publish_batch)

    def bytes_left(self) -> int:
        """Return the free bytes in the record for further services."""
        return OFFERS_BYTES_MAX - len(self._encode(self._services()))

    async def close(self) -> None:
        """Drop the changes that wait to be published."""
        self._cancel_batch()

    def _services(self) -> Offers:
        if self.is_offering:
            return self._compose()
        if not (names := self._of_clients()[0]):
            return Offers()
        return Offers(tuple(it for it in self._compose().services if it.name in names))

    def _encode(self, offers: Offers) -> bytes:
        interests = self._interests()
        if not self.is_offering:
            wanted = self._of_clients()[1]
            interests = tuple(it for it in interests if Interest(it.pattern, it.queue) in wanted)
        names, patterns = self._moving()
        if names or patterns:
            marked = Offers(
                services=offers.services,
                interests=tuple(
                    Interest(
                        it.pattern, it.queue, moving=Interest(it.pattern, it.queue) in patterns, blocked=it.blocked
                    )
                    for it in interests
                ),
                aside=offers.aside,
                moving=tuple(it.name for it in offers.services if it.name in names),
            )
            if len(encoded := encode_offers(marked)) <= OFFERS_BYTES_MAX:  # the members must learn of the drain
                return encoded
        return encode_offers(msgspec.structs.replace(offers, interests=interests))

    def _cancel_batch(self) -> None:
        cancel(self._batch)
        self._batch = None

    def _publish_batch(self) -> None:
        self._batch = None
        try:
            self.publish()
        except Overloaded as error:  # a subscription or a check's note used up the space; the next change retries
            _log.warning("members do not know the newest services of this node: %s", error)
