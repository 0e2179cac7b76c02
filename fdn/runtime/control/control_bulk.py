"""The driver of `fdn.bulk`: sends the control plane's large messages in chunks, at the lowest priority.

A chunk is sent only when the `gossip` connection to its peer has an empty queue, and the previous chunk is
acknowledged. The `coordination` channel never carries chunks.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, assert_never

import msgspec

from fdn.runtime.bulk.messages import Ack, BulkChunk, Refuse, decode, encode
from fdn.runtime.bulk.receiver import BulkReceiver
from fdn.runtime.bulk.sender import (
    BulkEffect,
    BulkInput,
    BulkReplyReceived,
    BulkSend,
    BulkSender,
    Ended,
    Idle,
    PeerGone,
    PeerUp,
    Submit,
    Tick,
    WaitIdle,
)
from fdn.runtime.bulk.settings import BulkSettings
from fdn.runtime.control.control_links import ControlLinks
from fdn.scopes.background import cancel
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope, Kind

if TYPE_CHECKING:
    from fdn.runtime.stats import BulkStats

__all__ = ("BULK", "ControlBulk", "OnEnded")

BULK: Final = "fdn.bulk"
_log = logging.getLogger(__name__)
_ID_MASK: Final = 2**64 - 1

OnEnded = Callable[[str], None]
"""Called with the reason why a transfer failed, or with an empty string when the peer has the message."""


class ControlBulk:
    """Sends and receives the control plane's large messages in chunks. All methods belong to that plane's loop.

    Args:
        first_id: The start of the transfer ids. It is random, so that two runs of this node do not share an id.
        deliver: Called with (peer, protocol, body) for each completely received message.
        endpoint_of: Returns a live member's `gossip` endpoint. A member that is not a neighbour is dialled there.
    """

    def __init__(
        self,
        links: ControlLinks,
        loop: asyncio.AbstractEventLoop,
        first_id: int,
        deliver: Callable[[str, str, bytearray], None],
        settings: BulkSettings | None = None,
        endpoint_of: Callable[[str], str] = lambda peer: "",
    ) -> None:
        self._endpoint_of = endpoint_of
        self.settings = settings or BulkSettings()
        self._links = links
        self._loop = loop
        self._next_id = first_id
        self._deliver = deliver
        self._sender = BulkSender(self.settings)
        self._receiver = BulkReceiver(self.settings)
        # By peer and transfer id.
        self._on_ended: dict[tuple[str, int], OnEnded] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False

    def send(self, peer: str, protocol: str, body: bytes, on_ended: OnEnded | None = None) -> None:
        """Send a core's message in chunks, without waiting.

        Messages to one peer arrive in any order. A message is lost if the peer is gone, if a chunk stays unacknowledged
        `attempts_max` times, or beyond a limit of `BulkSettings`. Each failure is counted and logged.

        Args:
            peer: A member. Without an open link, the transfer dials one or waits for it.
            protocol: The message's protocol, as in `to` of a CORE envelope.
            body: The encoded message, which must not be empty.
            on_ended: Called once with the outcome, perhaps before this method returns.
        """
        self._next_id = transfer = (self._next_id + 1) & _ID_MASK
        if on_ended is not None:
            self._on_ended[peer, transfer] = on_ended
        self._feed(Submit(peer, transfer, protocol, body))

    def on_message(self, peer: str, body: msgspec.Raw) -> None:
        """Process a message of `fdn.bulk` from a live member.

        Raises:
            RemoteProtocolError: The message is unreadable or violates the protocol. It is dropped.
        """
        message = decode(body)
        match message:
            case BulkChunk():
                reply, delivered = self._receiver.on_chunk(peer, message, self._loop.time())
                self._links.send(peer, Channel.GOSSIP, _envelope(reply), self._endpoint_of(peer))
                self._set_timer()
                if delivered is not None:
                    self._deliver(peer, delivered.protocol, delivered.body)
            case Ack() | Refuse():
                self._feed(BulkReplyReceived(peer, message))
            case _:
                assert_never(message)

    def on_link_up(self, peer: str) -> None:
        """Resume the transfers to a member, because the `gossip` link to it has opened."""
        self._feed(PeerUp(peer))

    def on_gone(self, peer: str) -> None:
        """Drop the transfers to and from a member that is dead, has left or is forgotten."""
        self._receiver.on_gone(peer)
        self._feed(PeerGone(peer))

    def stats(self) -> "BulkStats":
        from fdn.runtime.stats import BulkStats

        return BulkStats(self._sender.stats(), self._receiver.stats())

    def close(self) -> None:
        """Stop the timer, and abandon all transfers. Idempotent."""
        self._closed = True
        cancel(self._timer)
        self._timer = None

    def _feed(self, message: BulkInput) -> None:
        if self._closed:
            return
        for effect in self._sender.handle(message, self._loop.time()):
            self._carry_out(effect)
        self._set_timer()

    def _carry_out(self, effect: BulkEffect) -> None:
        match effect:
            case WaitIdle(peer):
                # Dial the peer if there is no link. `when_idle` does nothing on a link that is not open; `on_link_up`
                # then resumes the transfers.
                self._links.reach(peer, Channel.GOSSIP, self._endpoint_of(peer))
                self._links.when_idle(peer, Channel.GOSSIP, lambda: self._feed(Idle(peer)))
            case BulkSend(peer, chunk):
                self._links.send(peer, Channel.GOSSIP, _envelope(chunk))
            case Ended(peer, transfer, protocol, reason):
                if reason:
                    _log.warning(
                        "bulk of %s to %s failed: %s",
                        protocol,
                        peer,
                        reason,
                        extra={"peer": peer, "protocol": protocol},
                    )
                on_ended = self._on_ended.pop((peer, transfer), None)
                if on_ended is not None:
                    on_ended(reason)
            case _:
                assert_never(effect)

    def _set_timer(self) -> None:
        cancel(self._timer)
        self._timer = None
        deadlines = [at for at in (self._sender.next_deadline(), self._receiver.next_deadline()) if at is not None]
        if deadlines and not self._closed:
            # Wait at least 1 ms, so that a deadline in the past cannot make the loop spin.
            self._timer = self._loop.call_at(max(min(deadlines), self._loop.time() + 0.001), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._receiver.tick(self._loop.time())
        self._feed(Tick())


def _envelope(message: Ack | Refuse | BulkChunk) -> Envelope:
    return Envelope(Kind.CORE, BULK, body=msgspec.Raw(encode(message)))
