"""The coalescing send queue of a connection, shared by every transport.

This module chooses each message's queue and form: a run, a place in a batch, separate attachment frames, or a
chunked transfer. The base class in `fdn.transports.send_queue_drain` describes the states, and drains the queues.

`send` needs credit. `send_exempt` needs none, and its messages go first, also while other messages wait for credit. The
two never share a batch, so the first envelope of a batch shows the receiver whether the batch costs credit.

Terms:

- Envelopes collect in the *open* batch, which is *sealed* when it is full. A *pass* is one iteration of the event loop.
- A *run* is one envelope with several casts or events to one address. It has their kind until it leaves.
- A *parcel* is a body whose large parts travel as separate frames, its *attachments*. An attachment is *borrowed* if
  its sender may change it once the send has returned. A *handle* replaces an attachment that lies in shared memory.
- A *transfer* is a large message that leaves in chunks; `_bulk` is set while one is open. A *follower* is a small
  message that waits behind a transfer with the same order key (`fdn.transports.send_order`).
- A *held* reply is larger than a batch, and waits whole for space in its link's window. Small messages pass it. It
  is not a transfer, because chunks need credit, which the caller's blocked handlers may hold.
- A *rank* is a pair of a priority and a `latest` name. A message with such a name replaces an older queued one.
- A *joined* payload is larger than a usual batch, but is still copied into a shared batch frame.
- A *plain* connection sends only whole envelopes: no runs, attachments, transfers or clock stamps.
- *Staging* passes whole large messages through shared memory.
- A *lone* message leaves at once, and does not wait for the end of its pass. `_follows_lone_send` decides that.
- A parcel has `departures` if its sender waits until it has left. A caller waits for the reply anyway. So both may
  leave their borrowed memory uncopied in a transfer.
"""

import functools
import logging
from collections.abc import Callable, Collection, Sequence
from typing import Any

from fdn.transports.buffer_ownership import has_borrowed, is_borrowed, snapshot
from fdn.transports.chunked_transfers import Transfer, chunkable, is_bulk
from fdn.transports.detours import STAGED_BATCH_BYTES_MAX
from fdn.transports.errors import OversizedEnvelope
from fdn.transports.open_run import CLOSED_RUN, OpenRun
from fdn.transports.parcel import ATTACHED_BYTES_MIN, Buffer, Parcel, lay_out
from fdn.transports.priority_queue import RankedQueue
from fdn.transports.send_order import HeldMessage, OnExpired, OrderedMessage, SendOrder, SendRank, order_keys
from fdn.transports.send_queue_drain import QueuedBatch, SendQueueDrain
from fdn.transports.shm.handles import as_handles, handle_weight, lendable_segment
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.runs import RUN_BYTES_MAX

__all__ = ("OnExpired", "SendQueue")

logger = logging.getLogger(__name__)

# The estimated bytes of an envelope without its body: array, kind, id, deadline and a usual address. Only the queue's
# limits use the estimate. Credit counts the bytes really sent.
_ENVELOPE_BYTES = 48

# Payloads up to this size are copied into a shared batch, which may grow to `_JOINED_TIMES` the usual size. A separate
# frame for each would cost both ends as much as all its bytes.
_JOINED_BYTES_MAX = 256 * 1024 - 1
_JOINED_TIMES = 8
_STAGED_TIMES = 7  # factor on both limits in shared memory, so that three bodies of 1 MiB share one wake-up


class SendQueue(SendQueueDrain):
    """The sending half of a `Connection`.

    A transport derives from it, and implements `_write`, `_mute_callbacks` and `_shut_down`.

    The transport calls `_resume` whenever the network starts to accept frames, including the first time. It calls
    `_end` when the connection is over. This class also handles closing, because queued messages may linger.

    While no transfer is open, `send` appends a message that fits straight to the open batch. Other messages that need
    credit go through `_queue`, where the first matching case applies:

    1. The message needs chunking, or is a medium call on a congested link. It becomes a transfer.
    2. It shares an order key with a transfer or a follower, and becomes a follower.
    3. It has a rank, and enters the priority queue.
    4. It is larger than a batch. It is joined if it qualifies, and otherwise gets a batch of its own.
    5. It enters the open batch.

    Invariants:

    - `_messages_queued` and `_bytes_queued` cover the sealed and exempt batches, the priority queue and the followers.
      They omit the open batch, the transfers and the bytes of held replies. `_count` raises them, and the base class
      lowers them when a batch leaves. Code that removes a follower or a held reply lowers them itself.
    - The open run is the last envelope of the open batch. Call `_end_run` before appending to that batch, or later
      messages would overtake the new envelope.
    """

    def send(self, envelope: Envelope, deadline_at: float = 0.0, on_expired: OnExpired | None = None) -> None:
        """See `Connection.send`.

        Raises:
            OversizedEnvelope: The body does not fit into one frame.
        """
        if self._run is not CLOSED_RUN:
            self._end_run()
        batch = self._open
        body = envelope.body
        size = batch.size + _ENVELOPE_BYTES if body is None else batch.size + len(body) + _ENVELOPE_BYTES
        if size >= self._slow_path_bytes:
            self._send_slow_path(envelope, deadline_at, on_expired)
        else:
            batch.size = size
            envelopes = batch.envelopes
            envelopes.append(envelope)
            if deadline_at:
                batch.timed.append((envelope, deadline_at, on_expired))
            if len(envelopes) >= self._batch_messages_max:
                self._seal()
        if not self._flush_follows:
            # the argument is `may_be_lone`: only a message with a deadline, such as a call, may leave alone
            self._begin_pass(bool(deadline_at))

    def send_plain(self, kind: int, to: str, body: Any, meta: dict[int, Any] | None = None) -> OpenRun:
        """See `Connection.send_plain`.

        Raises:
            OversizedEnvelope: The body does not fit into one frame.
        """
        run = self._run
        # `add` returns False if the body does not fit into the run; `CLOSED_RUN` stands for "no open run"
        if to == run.to and meta is run.meta and run.add(body):
            return run
        batch = self._open
        if (
            batch.joined_bytes_max
            and run is CLOSED_RUN
            and self._bulk is None
            and type(body) is bytes
            and self._flush_follows
        ):
            size = batch.size + len(body) + _ENVELOPE_BYTES
            # an inlined `_join`
            if size < batch.joined_bytes_max and self._batch_bytes_max <= len(body) <= _JOINED_BYTES_MAX:
                # an envelope is (kind, to, id, deadline_ms, meta, body)
                batch.envelopes.append(Envelope(kind, to, 0, 0, meta, body))
                batch.size = size
                return CLOSED_RUN
        if run is not CLOSED_RUN:
            self._end_run()
            if len(run.bodies) >= self._batch_messages_max:
                self._seal()
        batch = self._open
        free_bytes = self._slow_path_bytes - batch.size - _ENVELOPE_BYTES
        run = OpenRun(to, free_bytes, self._batch_messages_max, meta)
        if not (self._sends_runs and run.add(body)):
            self.send(Envelope(kind, to, 0, 0, meta, body))
            return CLOSED_RUN
        envelope = Envelope(kind, to, 0, 0, meta, run.bodies)
        batch.envelopes.append(envelope)
        batch.runs.append(envelope)
        batch.size += _ENVELOPE_BYTES
        self._run = run
        if len(batch.envelopes) >= self._batch_messages_max:
            self._seal()
        if not self._flush_follows:
            self._begin_pass()
        return run

    def send_exempt(self, envelope: Envelope) -> None:
        """See `Connection.send_exempt`.

        Raises:
            OversizedEnvelope: The body does not fit into one frame.
        """
        if self._ended:
            return
        # a cancelled call that is still queued here need not be sent
        if self._bulk is not None and envelope.kind == Kind.CANCEL:
            self.withdraw((Kind.CALL, Kind.ITEM), envelope.id)
        elif self._held_replies and envelope.kind == Kind.BYE:
            self._release_replies(bytes_max=0)
        body = envelope.body
        size = _ENVELOPE_BYTES if body is None else len(body) + _ENVELOPE_BYTES
        if size > self._batch_bytes_max:
            if not self._put_bulk(envelope, is_reply=True):
                self._send_exempt_alone(envelope, size)
            return
        if (
            not self._is_pass_end_due
            and self._writable
            and not self._exempt
            and self._read_count()
            and not self._follows_lone_send()
        ):
            # the fast path of an idle connection: the first reply after a socket read leaves at once
            alone = QueuedBatch()
            # this batch bypasses the queue, so it is not counted as queued
            alone.envelopes.append(envelope)
            self._send_batch(alone, needs_credit=False)
            self._sent_before_pass = self._messages_sent
            return
        limits = self._limits
        if self._bytes_queued >= limits.exempt_bytes_max:
            self._drop_exempt(envelope)
            return
        batch = self._exempt[-1] if self._exempt else None
        if (
            batch is None
            or batch.size + size > self._batch_bytes_max
            or len(batch.envelopes) >= self._batch_messages_max
        ):
            batch = QueuedBatch()
            self._exempt.append(batch)
        batch.envelopes.append(envelope)
        batch.size += size
        self._messages_queued += 1  # `_count`, inlined for every reply
        self._bytes_queued += size
        if self._messages_queued >= limits.outbox_messages_max or self._bytes_queued >= limits.outbox_bytes_max:
            self.full = True
        if self._writable and (not self._is_pass_end_due or len(batch.envelopes) >= self._early_flush_at):
            # True is `may_be_lone`
            self._begin_pass(True)

    def _send_exempt_alone(self, envelope: Envelope, size: int) -> None:
        """Give a credit-exempt envelope a batch of its own. A reply is held while its link's window is full."""
        batch = QueuedBatch()
        envelope, batch.attachments, batch.size = self._wire_form(envelope, size)
        batch.envelopes.append(envelope)
        if self._bytes_queued >= self._limits.exempt_bytes_max:
            self._drop_exempt(envelope)
        elif envelope.kind != Kind.REPLY or self._is_plain or self._compressor or self._lender:
            self._queue_exempt(batch)
        else:
            self._held_replies.append(batch)
            self._held_reply_bytes += batch.size
            self._messages_queued += 1
            self._release_replies()

    def _release_replies(self, bytes_max: int | None = None) -> None:
        """Queue the oldest held replies, while the window has space or they exceed `bytes_max`.

        Messages that ignore the window could keep it full for ever. So a reply lets only its own size of them pass.
        """
        if bytes_max is None:
            bytes_max = self._limits.exempt_bytes_max // 4  # their release must not make the exempt queue tight
        if self._release_timer is not None:
            self._release_timer.cancel()
            self._release_timer = None
        while self._held_replies:
            if (window := self._sample_path(self._now())) is not None:
                size = self._held_replies[0].size
                if window.admits(size):
                    self._passing_bytes = 0
                elif self._passing_bytes < size and self._held_reply_bytes <= bytes_max:
                    self._release_timer = self._loop.call_later(window.poll_s, self._release_replies)
                    return
                window.on_sent(size)
            batch = self._held_replies.pop(0)
            self._held_reply_bytes -= batch.size
            self._messages_queued -= 1
            self._queue_exempt(batch)

    def _queue_exempt(self, batch: QueuedBatch) -> None:
        self._exempt.append(batch)
        self._count(1, batch.size)
        if self._writable and not self._is_pass_end_due:
            self._begin_pass(may_be_lone=True)

    def close(self, linger_s: float = 0.0) -> None:
        if linger_s > 0:
            self._release_replies(bytes_max=0)
        super().close(linger_s)

    def _is_staging(self) -> bool:
        """Whether large messages go through shared memory."""
        return False

    def use_payload_forms(self) -> None:
        self._is_plain = False
        self._sends_runs = self._batch_bytes_max < RUN_BYTES_MAX

    def withdraw(self, kinds: Collection[int], message_id: int) -> None:
        if self._bulk is None:
            return
        if (transfer := self._bulk.find(kinds, message_id)) is not None:
            self._drop_transfer(transfer)
            return
        for follower in self._bulk.order.followers:
            if follower.envelope.id == message_id and follower.envelope.kind in kinds:
                self._drop_follower(follower)
                return

    @property
    def round_trip_s(self) -> float:
        return 0.0

    @property
    def is_transmitting(self) -> bool:
        return False

    def departure_times(self, kind: int) -> dict[int, float]:
        return self._transfers.departure_times(kind)

    def supersede_transfers(self, is_stale: Callable[[Envelope], bool]) -> None:
        for transfer in self._transfers.pending:
            if is_stale(transfer.envelope):
                self._supersede(transfer)

    def drop_queued(self, reason: str) -> None:
        for envelope in self._unsent():
            self._counts.dropped += len(envelope.body) if type(envelope.body) is list else 1
            self.on_dropped(envelope, reason)
        for transfer in tuple(self._transfers):
            self._transfers.drop(transfer)
        self._transfers.order = SendOrder()
        self._take_open()
        self._sealed.clear()
        self._sealed_departed = self._batches_sealed
        if self._ranked is not None:
            self._ranked.clear()
        self._messages_queued = sum(batch.messages for batch in self._exempt) + len(self._held_replies)
        self._bytes_queued = sum(batch.size for batch in self._exempt)
        self._after_transfer()
        self._settle_departures()
        if self.full:
            self._clear_full()
        if self._writable:
            self._continue_sending()

    def on_refused(self, transfer_id: int) -> Envelope | None:
        transfer = self._transfers.by_id(transfer_id)
        if transfer is None:
            message = self._transfers.ended(transfer_id)
            self._counts.transfers_refused += message is not None
            return message
        self._counts.transfers_refused += 1
        self._drop_transfer(transfer, notify=False)
        return transfer.envelope

    def send_ranked(
        self,
        envelope: Envelope,
        priority: int,
        latest: str = "",
        deadline_at: float = 0.0,
        on_expired: OnExpired | None = None,
    ) -> None:
        """See `Connection.send_ranked`.

        Raises:
            OversizedEnvelope: The body does not fit into one frame.
        """
        if self._ended:
            return
        self._send_slow_path(envelope, deadline_at, on_expired, (priority, latest))
        if not self._flush_follows:
            self._begin_pass()

    def _drop_exempt(self, envelope: Envelope) -> None:
        """Drop a credit-exempt message past the limit.

        Its sender never waits, and the peer is not reading its replies.
        """
        self._counts.dropped += 1
        if not self._has_logged_drop:
            self._has_logged_drop = True
            logger.error(
                "exempt_bytes_max=%d wait for a peer that does not read; dropping, first an envelope of kind %d",
                self._limits.exempt_bytes_max,
                envelope.kind,
            )

    def _send_slow_path(
        self, envelope: Envelope, deadline_at: float, on_expired: OnExpired | None, rank: SendRank | None = None
    ) -> None:
        """Queue an envelope that has a rank, fills its batch, needs chunking, or waits behind a transfer.

        Borrowed memory is copied as it enters the socket or shared memory, or else before it waits in a queue. Only a
        transfer may wait uncopied, and only if it is a call, or its sender waits for its departure.
        """
        body = envelope.body
        if type(body) is not Parcel or (body.departures is None and not has_borrowed(body)):
            self._queue(envelope, deadline_at, on_expired, rank)
        elif self._needs_chunking(body, self._limits.chunk_bytes):
            if envelope.kind != Kind.CALL and (body.departures is None or len(body.body) > self._limits.chunk_bytes):
                snapshot(body)
            number = self._transfers.next_id
            self._queue(envelope, deadline_at, on_expired, rank)
            self._track_departure(body, lambda: all(each.id != number for each in self._transfers))
        # nothing is ahead of it: try to send it now, and copy only what stays queued
        elif self._writable and self._window.open and not (self._sealed or self._ranked or self._bulk is not None):
            self._queue(envelope, deadline_at, on_expired, rank)
            if self._sealed or self._open.envelopes or self._ranked:
                self._flush()
                self._copy_queued(is_borrowed)
        else:
            snapshot(body)
            self._queue(envelope, deadline_at, on_expired, rank)
            number = self._batches_sealed
            # once it has left, the sender's next message may need no copy
            self._track_departure(body, lambda: self._sealed_departed >= number)

    def _queue(
        self, envelope: Envelope, deadline_at: float, on_expired: OnExpired | None, rank: SendRank | None
    ) -> None:
        """Queue an envelope as a transfer, as a follower behind a transfer with the same order key, or in a batch."""
        body = envelope.body
        size = _ENVELOPE_BYTES if body is None else len(body) + _ENVELOPE_BYTES
        # `rank[1]` is the `latest` name
        if self._bulk is not None and rank is not None and rank[1]:
            self._supersede(self._bulk.order.named((envelope.to, rank[1])))
        if size > self._batch_bytes_max and self._put_bulk(envelope, deadline_at, on_expired, rank=rank):
            return
        order = self._transfers.order
        if order and order.blocks(keys := order_keys(envelope, rank, self.receivers)):
            self._wire_form(envelope, size)  # raises now, while the error can still reach the sender
            order.add(HeldMessage(envelope, size, keys, deadline_at, on_expired, rank))
            self._count(1, size)
        else:
            self._append(envelope, size, deadline_at, on_expired, rank)

    def _supersede(self, older: OrderedMessage | None) -> None:
        """Drop the older message of a `latest` name, unless it has begun to leave."""
        if isinstance(older, HeldMessage):
            self._counts.superseded += 1
            self._drop_follower(older)
        elif isinstance(older, Transfer) and older in self._transfers.pending:
            self._counts.superseded += 1
            self._drop_transfer(older)

    def _append(
        self, envelope: Envelope, size: int, deadline_at: float, on_expired: OnExpired | None, rank: SendRank | None
    ) -> None:
        """Add an envelope to the priority queue if it has a rank, and otherwise to the open batch."""
        if rank is not None:
            attachments: Sequence[Buffer] = ()
            if size > self._batch_bytes_max:
                envelope, attachments, size = self._wire_form(envelope, size)
            if self._ranked is None:
                self._ranked = RankedQueue(self._batch_messages_max, self._batch_bytes_max)
            self._count(*self._ranked.put(envelope, size, rank[0], rank[1], deadline_at, on_expired, attachments))
            return
        if size > self._batch_bytes_max:
            # a large payload shares the batch frame if it qualifies, and otherwise gets a batch of its own
            envelope, size = self._join(envelope, size) or self._isolate(envelope, size)
        batch = self._open
        batch.envelopes.append(envelope)
        batch.size += size
        if deadline_at:
            batch.timed.append((envelope, deadline_at, on_expired))
        if len(batch.envelopes) >= self._batch_messages_max or batch.size >= (
            batch.joined_bytes_max or self._batch_bytes_max
        ):
            self._seal()

    def _put_bulk(
        self,
        envelope: Envelope,
        deadline_at: float = 0.0,
        on_expired: OnExpired | None = None,
        is_reply: bool = False,
        rank: SendRank | None = None,
    ) -> bool:
        """Queue a message as a chunked transfer if it needs one. Return False if the caller must queue it instead.

        A credit-exempt message past `exempt_bulk_bytes_max` is dropped, and the result is True.
        """
        body, limits = envelope.body, self._limits
        whole_bytes_max = limits.chunk_bytes
        if is_reply and envelope.kind == Kind.REPLY and self._is_exempt_queue_tight():
            whole_bytes_max = ATTACHED_BYTES_MIN
        if self._is_plain or self._ended:
            return False
        if len(body) <= whole_bytes_max or (type(body) is Parcel and not self._needs_chunking(body, whole_bytes_max)):
            if rank is not None or not self._yields_to_small(envelope):
                return False
            if type(body) is Parcel:
                snapshot(body)
        body = chunkable(body, limits.chunk_bytes)
        if len(body) > limits.transfer_bytes_max:
            raise OversizedEnvelope(len(body), limits.transfer_bytes_max)
        transfers = self._transfers
        # over the limit; a reply of any size passes while no other large reply waits
        if is_reply and 0 < transfers.queued_reply_bytes > limits.exempt_bulk_bytes_max - len(body):
            self._drop_exempt(envelope)
            return True
        fields = (envelope.kind, envelope.to, envelope.id, envelope.deadline_ms, envelope.meta)
        keys = order_keys(envelope, rank, self.receivers)
        transfer = transfers.put(Envelope(*fields, body), deadline_at, on_expired, is_reply, keys, rank)
        self._end_run()
        # 0 sends every message through `_queue`, which checks its order keys against the transfers
        self._bulk, self._slow_path_bytes = transfers, 0
        if keys:
            self._hold_end(transfer)
        if not self._flush_follows:
            self._begin_pass()
        return True

    def _yields_to_small(self, envelope: Envelope) -> bool:
        """Return whether a medium call becomes a transfer, because it would overfill the link's window.

        Other kinds stay whole: a reply is held instead, and a cast needs the back-pressure of the batches.
        System requests keep their order. Chunks cannot be compressed or lent.
        """
        if envelope.kind != Kind.CALL or envelope.to.startswith("fdn.") or self._compressor or self._lender:
            return False
        if (window := self._sample_path(self._now())) is None:
            return False
        size = len(envelope.body)
        if not window.has_space(size) and self._transfers.takes_medium(size):
            return True
        window.on_sent(size)
        return False

    def _needs_chunking(self, parcel: Parcel, whole_bytes_max: int) -> bool:
        """Return whether a payload needs a chunked transfer.

        Its parts in shared memory travel as handles, and do not count.
        """
        if self._is_plain or not is_bulk(parcel, whole_bytes_max):
            return False
        if self._lender is None or len(parcel.body) > self._limits.body_bytes_max:
            return True
        # `_lender` is set for a peer on this host
        return any(len(part) > whole_bytes_max and lendable_segment(part) is None for part in parcel.attachments)

    def _is_exempt_queue_tight(self) -> bool:
        """Whether medium replies must wait as transfers, which have a higher limit, so that a burst is not dropped."""
        limits = self._limits
        return 2 * self._bytes_queued >= limits.exempt_bytes_max and len(self._transfers) < limits.outbox_messages_max

    def _hold_end(self, transfer: Transfer) -> None:
        """Keep a transfer's end behind the queued messages of its priority, which may share an order key with it."""
        priority = 0 if transfer.rank is None else transfer.rank[0]
        if self._ranked:
            transfer.is_clear = functools.partial(self._ranked.has_passed, priority, self._ranked.last_number)
        if not priority:
            transfer.after = self._batches_sealed + bool(self._open.envelopes)  # first, because sealing may flush
            if self._open.envelopes:
                self._seal()

    def _drop_transfer(self, transfer: Transfer, notify: bool = True) -> None:
        self._transfers.drop(transfer, notify)
        self._after_transfer()
        if self._writable:
            self._continue_sending()

    def _drop_follower(self, follower: HeldMessage) -> None:
        self._transfers.order.remove(follower)
        self._messages_queued -= 1
        self._bytes_queued -= follower.size
        self._after_transfer()
        if self.full:
            self._clear_full()
        if self._writable:
            self._continue_sending()

    def _after_transfer(self) -> None:
        """Queue the messages that need not wait any longer, however the message ahead of them has ended."""
        self._end_run()
        if released := self._transfers.order.take_released():
            # no flush meanwhile, or the next transfer could overtake these followers
            was_flushing, self._flushing = self._flushing, True
            try:
                for each in released:
                    self._messages_queued -= 1
                    self._bytes_queued -= each.size
                    self._append(each.envelope, each.size, each.deadline_at, each.on_expired, each.rank)
                for transfer in self._transfers.pending:
                    if not transfer.is_reply:
                        self._hold_end(transfer)
            finally:
                self._flushing = was_flushing
        if not self._transfers:
            self._bulk, self._slow_path_bytes = None, self._batch_bytes_max
        if not self._transfers.full:
            self._wake()

    def _join(self, envelope: Envelope, size: int) -> tuple[Envelope, int] | None:
        """Prepare the open batch to carry a plain-bytes payload of some 100 KiB inside its frame.

        Return the envelope to append and its size, or None if the payload does not qualify.
        """
        body = envelope.body
        octets = body.only if type(body) is Parcel else body
        limits, scale = self._limits, _STAGED_TIMES if self._is_staging() else 1
        if type(octets) is not bytes or len(octets) > min(scale * _JOINED_BYTES_MAX, limits.body_bytes_max):
            return None
        full_at = min(scale * _JOINED_TIMES * self._batch_bytes_max, limits.outbox_bytes_max, limits.body_bytes_max)
        if scale > 1:  # one small message may follow the last joined one
            full_at = min(full_at, STAGED_BATCH_BYTES_MAX - self._batch_bytes_max)
        batch = self._open
        if batch.envelopes and (batch.attachments or batch.size + size > full_at):
            self._seal()
        self._open.joined_bytes_max = full_at
        return Envelope(envelope.kind, envelope.to, envelope.id, envelope.deadline_ms, envelope.meta, octets), size

    def _isolate(self, envelope: Envelope, size: int) -> tuple[Envelope, int]:
        """Give a large envelope a batch of its own, because a shared batch might exceed the frame limit."""
        envelope, attachments, size = self._wire_form(envelope, size)
        if self._open.envelopes:
            self._seal()
        self._open.attachments = attachments
        return envelope, size

    def _wire_form(self, envelope: Envelope, size: int) -> tuple[Envelope, Sequence[Buffer], int]:
        """Return the wire form of a large envelope, its attachment frames, and its size in the queue.

        Large parts become attachments. A plain connection inlines them.

        Raises:
            OversizedEnvelope: The body or a part does not fit into one frame.
        """
        body = envelope.body
        if type(body) is bytes and not self._is_plain and len(body) >= ATTACHED_BYTES_MIN:
            body = Parcel.of_buffer(body)
        if type(body) is not Parcel:
            self._check_fits(size - _ENVELOPE_BYTES)
            return envelope, (), size
        fields = (envelope.kind, envelope.to, envelope.id, envelope.deadline_ms, envelope.meta)
        if self._is_plain:
            self._check_fits(len(body))
            return Envelope(*fields, body.inline()), (), size
        shared: Sequence[int] = ()
        if self._lender is not None:
            parts, shared = as_handles(body.attachments)
            if shared:
                body = Parcel(body.body, parts)
                # Count at least a full batch, so that the envelope still travels alone.
                size = max(self._batch_bytes_max, len(body) + handle_weight(parts) + _ENVELOPE_BYTES)
        for part in (*body.attachments, body.body):
            self._check_fits(len(part))
        return *lay_out(Envelope(*fields, body), shared), size

    def _check_fits(self, body_bytes: int) -> None:
        if body_bytes > self._limits.body_bytes_max:
            raise OversizedEnvelope(body_bytes, self._limits.body_bytes_max)

    def _seal(self) -> None:
        """Close the open batch. Send it now if possible, so that the I/O thread works in parallel with this loop."""
        batch = self._take_open()
        if self._ended:
            return
        self._sealed.append(batch)
        self._batches_sealed += 1
        self._count(batch.messages, batch.size)
        if self._writable and self._is_pass_end_due:
            self._flush()

    def _count(self, messages: int, size: int) -> None:
        self._messages_queued += messages
        self._bytes_queued += size
        limits = self._limits
        if self._messages_queued >= limits.outbox_messages_max or self._bytes_queued >= limits.outbox_bytes_max:
            self.full = True
