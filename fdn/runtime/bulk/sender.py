"""The sender of `fdn.bulk`: one chunk in flight per peer, sent only while the connection is idle. Pure.

The transfers to one peer are served round-robin, chunk by chunk, so that a short one does not wait for a long one. They
therefore finish in any order.

The driver's duties, in order:

1. Feed `PeerUp` each time a connection to a peer opens: the chunk in flight on the former connection is then
   retransmitted. Feed `PeerGone` when the peer is dead, has left or is forgotten: its transfers then fail.
2. After `WaitIdle`, feed `Idle` once, when the send queue of the connection to that peer is empty. If there is no
   connection, or it ends first, do nothing: the next `PeerUp` resumes the transfers.
3. Send the chunk of a `BulkSend` immediately. It may be lost.
4. Feed `Tick` when `next_deadline()` has come.
"""

import collections
from typing import TYPE_CHECKING, assert_never

import msgspec
from blake3 import blake3

from fdn.runtime.bulk.messages import Ack, BulkChunk, Refuse, RefuseCode
from fdn.runtime.bulk.settings import BulkSettings
from fdn.topologies.errors import RemoteProtocolError

if TYPE_CHECKING:
    from fdn.runtime.stats import BulkSenderStats

__all__ = (
    "BulkEffect",
    "BulkInput",
    "BulkReplyReceived",
    "BulkSend",
    "BulkSender",
    "Ended",
    "Idle",
    "PeerGone",
    "PeerUp",
    "Submit",
    "Tick",
    "WaitIdle",
)

# -- inputs


class Submit(msgspec.Struct, frozen=True):
    """A request to send a message of `protocol`. The id `transfer` must be unique among transfers to `peer`."""

    peer: str
    transfer: int
    protocol: str
    body: bytes


class Idle(msgspec.Struct, frozen=True):
    """The send queue of the connection to `peer` is empty."""

    peer: str


class BulkReplyReceived(msgspec.Struct, frozen=True):
    """A peer has replied to a chunk."""

    peer: str
    reply: Ack | Refuse


class PeerUp(msgspec.Struct, frozen=True):
    """A connection to this peer has opened."""

    peer: str


class PeerGone(msgspec.Struct, frozen=True):
    """The peer is dead, has left, or is forgotten."""

    peer: str


class Tick(msgspec.Struct, frozen=True):
    """Time has passed."""


BulkInput = Submit | Idle | BulkReplyReceived | PeerUp | PeerGone | Tick

# -- effects


class WaitIdle(msgspec.Struct, frozen=True):
    """The driver must feed `Idle` when the send queue to `peer` is empty."""

    peer: str


class BulkSend(msgspec.Struct, frozen=True):
    """The driver must send this chunk immediately. It may be lost."""

    peer: str
    chunk: BulkChunk


class Ended(msgspec.Struct, frozen=True):
    """The end of a transfer. An empty `reason` means delivery; otherwise the peer may or may not have the message."""

    peer: str
    transfer: int
    protocol: str
    reason: str


BulkEffect = WaitIdle | BulkSend | Ended


class _Transfer:
    """The progress of one outgoing message."""

    __slots__ = ("acked", "attempts", "body", "hashed", "hasher", "highest", "id", "not_before", "protocol", "sent")

    def __init__(self, submitted: Submit) -> None:
        self.id = submitted.transfer
        self.protocol = submitted.protocol
        self.body = memoryview(submitted.body)
        self.hasher = blake3()  # fed chunk by chunk: hashing 64 MiB at once would block the loop for 20 ms
        # The number of bytes of `body` that `hasher` has been fed.
        self.hashed = 0
        self.acked = 0  # the offset of the next chunk
        self.highest = 0  # the highest offset ever acknowledged
        self.sent = 0  # the highest offset ever sent
        self.attempts = 0  # failed attempts since `highest` last rose
        # The time at which the backoff after a `BUSY` refusal ends.
        self.not_before = 0.0


class _Peer:
    """The transfers to one peer, and the state of its connection."""

    __slots__ = ("active", "awaits_idle", "deadline", "in_flight", "up", "waiting")

    def __init__(self) -> None:
        self.active: collections.deque[_Transfer] = collections.deque()  # round-robin: the first transfer sends next
        # The transfers beyond `active_max`, which have not begun.
        self.waiting: collections.deque[_Transfer] = collections.deque()
        self.in_flight: _Transfer | None = None
        self.deadline = 0.0  # for the Ack of the chunk in flight
        self.awaits_idle = False  # whether a `WaitIdle` still awaits its `Idle`
        # Whether `PeerUp` has been fed. A lost connection does not reset it.
        self.up = False

    def all(self) -> list[_Transfer]:
        return [*self.active, *self.waiting]

    def due(self) -> float | None:
        """Return when the Ack times out or the first backoff ends; None if no timer is needed."""
        if self.in_flight is not None:
            return self.deadline
        if self.up and not self.awaits_idle and self.active:  # every active transfer is backing off
            return min(transfer.not_before for transfer in self.active)
        return None


class BulkSender:
    """Sends the outgoing transfers to all peers, chunk by chunk."""

    def __init__(self, settings: BulkSettings) -> None:
        self._settings = settings
        self._peers: dict[str, _Peer] = {}
        self._out: list[BulkEffect] = []
        self._n_delivered = self._n_failed = self._n_chunks = self._n_resent = 0

    def handle(self, input: BulkInput, now: float) -> list[BulkEffect]:
        """Process one input, and return the effects to carry out, in order.

        Raises:
            RemoteProtocolError: A peer has acknowledged bytes that were never sent. The state is unchanged.
        """
        match input:
            case Submit():
                self._on_submit(input, now)
            case Idle(name):
                self._on_idle(name, now)
            case BulkReplyReceived(name, reply):
                self._on_reply(name, reply, now)
            case PeerUp(name):
                peer = self._peers.setdefault(name, _Peer())
                peer.up, peer.awaits_idle, peer.in_flight = True, False, None
                self._advance(name, peer, now)
            case PeerGone(name):
                gone = self._peers.pop(name, None)
                for transfer in [] if gone is None else gone.all():
                    self._end(name, transfer, "the peer is gone")
            case Tick():
                self._on_tick(now)
            case _:
                assert_never(input)
        out, self._out = self._out, []
        return out

    def next_deadline(self) -> float | None:
        """Return the time at which the next `Tick` is due, or None."""
        return min((at for peer in self._peers.values() if (at := peer.due()) is not None), default=None)

    def stats(self) -> "BulkSenderStats":
        from fdn.runtime.stats import BulkSenderStats

        queued = [transfer for peer in self._peers.values() for transfer in peer.all()]
        return BulkSenderStats(
            delivered=self._n_delivered,
            failed=self._n_failed,
            pieces=self._n_chunks,
            resent=self._n_resent,
            queued=len(queued),
            queued_bytes=sum(len(transfer.body) - transfer.acked for transfer in queued),
        )

    # -- inputs

    def _on_submit(self, submitted: Submit, now: float) -> None:
        settings, transfer = self._settings, _Transfer(submitted)
        peer = self._peers.setdefault(submitted.peer, _Peer())
        queued = peer.all()
        size = len(submitted.body)
        if not size or size > settings.transfer_bytes_max:
            self._end(submitted.peer, transfer, f"{size} bytes, transfer_bytes_max={settings.transfer_bytes_max}")
        elif len(queued) >= settings.queue_transfers_max:
            self._end(submitted.peer, transfer, f"queue_transfers_max={settings.queue_transfers_max} wait already")
        elif size + sum(len(other.body) for other in queued) > settings.queue_bytes_max:
            self._end(submitted.peer, transfer, f"more than queue_bytes_max={settings.queue_bytes_max} would wait")
        else:
            peer.waiting.append(transfer)
            self._advance(submitted.peer, peer, now)

    def _on_idle(self, name: str, now: float) -> None:
        peer = self._peers.get(name)
        if peer is None or not peer.awaits_idle:
            return
        peer.awaits_idle = False
        transfer = self._next_transfer(peer, now)
        if transfer is None:
            return
        start, end = transfer.acked, min(transfer.acked + self._settings.piece_bytes, len(transfer.body))
        data = bytes(transfer.body[start:end])
        if end > transfer.hashed:  # a restarted transfer resends bytes that are already hashed
            transfer.hasher.update(transfer.body[transfer.hashed : end])
            transfer.hashed = end
        digest = transfer.hasher.digest() if end == len(transfer.body) else b""
        self._n_chunks += 1
        self._n_resent += end <= transfer.sent
        transfer.sent = max(transfer.sent, end)
        peer.in_flight, peer.deadline = transfer, now + self._settings.ack_timeout_s
        self._out.append(
            BulkSend(name, BulkChunk(transfer.id, transfer.protocol, len(transfer.body), start, data, digest))
        )

    def _on_reply(self, name: str, reply: Ack | Refuse, now: float) -> None:
        peer = self._peers.get(name)
        transfer = None if peer is None else peer.in_flight
        if peer is None or transfer is None or transfer.id != reply.transfer:
            return  # the reply came after our timeout, or the transfer has ended
        if isinstance(reply, Refuse):
            self._on_refused(name, peer, transfer, reply.code, now)
        elif reply.received > transfer.sent:
            raise RemoteProtocolError(
                f"{name} acknowledges {reply.received} bytes of bulk transfer {transfer.id}; {transfer.sent} were sent"
            )
        else:
            peer.in_flight = None
            # This can move backwards: a receiver that has dropped the transfer acknowledges 0 bytes.
            transfer.acked = reply.received
            if reply.received == len(transfer.body):
                peer.active.remove(transfer)
                self._end(name, transfer, "")
            elif reply.received > transfer.highest:
                transfer.highest, transfer.attempts = reply.received, 0
            else:
                self._count_failed_attempt(name, peer, transfer, "the peer keeps restarting the transfer")
        self._advance(name, peer, now)

    def _on_refused(self, name: str, peer: _Peer, transfer: _Transfer, code: str, now: float) -> None:
        peer.in_flight = None
        if code != RefuseCode.BUSY:
            peer.active.remove(transfer)
            self._end(name, transfer, f"refused: {code}")
        elif not self._count_failed_attempt(name, peer, transfer, "the peer is busy"):
            transfer.not_before = now + self._settings.retry_s

    def _on_tick(self, now: float) -> None:
        for name, peer in list(self._peers.items()):
            transfer = peer.in_flight
            if transfer is not None and peer.deadline <= now:
                peer.in_flight = None
                self._count_failed_attempt(name, peer, transfer, "not acknowledged")
            self._advance(name, peer, now)

    # -- scheduling and completion

    def _advance(self, name: str, peer: _Peer, now: float) -> None:
        """Activate waiting transfers, and emit `WaitIdle` if a chunk is ready to be sent."""
        while peer.waiting and len(peer.active) < self._settings.active_max:
            peer.active.append(peer.waiting.popleft())
        if not peer.up and not peer.active:
            del self._peers[name]
        elif (
            peer.up
            and not peer.awaits_idle
            and peer.in_flight is None
            and any(t.not_before <= now for t in peer.active)
        ):
            peer.awaits_idle = True
            self._out.append(WaitIdle(name))

    def _next_transfer(self, peer: _Peer, now: float) -> _Transfer | None:
        """Return the next transfer in round-robin order that is not backing off."""
        for _ in range(len(peer.active)):
            transfer = peer.active[0]
            peer.active.rotate(-1)
            if transfer.not_before <= now:
                return transfer
        return None

    def _count_failed_attempt(self, name: str, peer: _Peer, transfer: _Transfer, reason: str) -> bool:
        """Count a failed attempt, and fail the transfer at `attempts_max`. Return whether it has failed."""
        transfer.attempts += 1
        if transfer.attempts < self._settings.attempts_max:
            return False
        peer.active.remove(transfer)
        self._end(name, transfer, f"{reason}, {transfer.attempts} times")
        return True

    def _end(self, name: str, transfer: _Transfer, reason: str) -> None:
        """Count a transfer's end, and emit `Ended`. An empty `reason` means delivery."""
        if reason:
            self._n_failed += 1
        else:
            self._n_delivered += 1
        self._out.append(Ended(name, transfer.id, transfer.protocol, reason))
