"""The draining of a connection's send queues: batching, credit and back-pressure.

`fdn.transports.connection_send_queue` fills the queues. They drain in this order: credit-exempt batches; a chunk of a
large message, when it is due; then ranked and ordinary batches, while credit lasts. Ordinary envelopes collect in the
*open* batch, which is *sealed* when it is full.

A *pass* is one iteration of the event loop. An idle period begins with the first pass that has sent nothing. The first
envelope of an idle period leaves at once. Further envelopes of the same pass leave together at its end, or earlier when
they fill a batch. Replies also leave early once they reach a share of the previous pass's messages. Batching pays
because one `send` on a ZeroMQ socket costs about 2 us, and an append here 0.3 us.

Detecting an idle pass costs one more pass. The first call or reply after a socket read (`_read_count`) is often the
only one, so it leaves without that detection. Only a further message schedules the end of the pass.

A pass that ends with several messages marks the connection as *busy* for a short time. Then the first call or reply of
a pass waits for the others too. Sent alone, it would wake three more threads.

Large messages leave in chunks (`fdn.transports.chunked_transfers`), which alternate with small messages. After each
chunk, the same number of bytes of small messages may pass.

A batch is encoded only when it leaves, because only then is the remaining time of each deadline known.
"""

import abc
import asyncio
import logging
import math
import sys
from collections import deque
from collections.abc import Callable, Iterator, Sequence

from fdn.transports.batch_intake import Intake
from fdn.transports.buffer_ownership import can_change, owned
from fdn.transports.chunk_window import ChunkWindow
from fdn.transports.chunked_transfers import TransferScheduler
from fdn.transports.compression import FrameCompressor
from fdn.transports.credit import SendWindow
from fdn.transports.detours import StagingBudget, group_credit
from fdn.transports.errors import LocalProtocolError
from fdn.transports.limits import Limits
from fdn.transports.open_run import CLOSED_RUN
from fdn.transports.parcel import Buffer, Parcel
from fdn.transports.priority_queue import RankedQueue
from fdn.transports.send_order import OnExpired, PeerReceivers
from fdn.transports.shm.handles import Lender, handle_frames, handle_weight
from fdn.transports.transport import ConnectionStats
from fdn.transports.wire.batch import encode_batch, encode_fragments
from fdn.transports.wire.batch_trace import common_trace, set_meta
from fdn.transports.wire.envelope import Envelope, Kind

__all__ = ("QueuedBatch", "SendQueueDrain")

logger = logging.getLogger(__name__)

_CALL = int(Kind.CALL)
_RUN = int(Kind.RUN)
_SENT = int(Kind.SENT)
_EXPIRED = "its deadline has passed in the send queue"
_UNSENDABLE = sys.maxsize  # the size of a batch that cannot be encoded
_CLOCK_S = 0.005  # between two clock stamps, for a peer that measures the age of messages

# Each quarter of the replies of one pass leaves as its own batch, if it has at least this many. Otherwise a caller with
# 256 open calls would idle until all are done, and this node would then idle until the next 256 arrive. A batch costs
# about 40 us in transit.
_EARLY_FLUSH_MIN = 32

_FOLLOW_UP_S = 0.001  # after this time a message leaves at once again, even without a socket read in between
_BUSY_S = 0.02  # a connection stays busy for this long after a pass has ended with several messages


class QueuedBatch:
    """Envelopes that will leave as one batch."""

    __slots__ = ("attachments", "envelopes", "joined_bytes_max", "runs", "size", "timed")

    def __init__(self) -> None:
        self.envelopes: list[Envelope] = []
        self.runs: list[Envelope] = []  # the runs among them, whose body is a list of one or more bodies
        self.size = 0  # estimated bytes
        self.attachments: Sequence[Buffer] = ()  # set only for a batch of one envelope
        self.joined_bytes_max = 0  # the raised size limit of a batch with payloads larger than a usual batch; else 0
        # the envelopes with a deadline, each with its loop time and `on_expired`
        self.timed: list[tuple[Envelope, float, OnExpired | None]] = []

    @property
    def messages(self) -> int:
        """The number of messages, counting each message of a run."""
        count = len(self.envelopes)
        for run in self.runs:
            count += len(run.body) - 1
        return count


class _Counts:
    """The totals that only `ConnectionStats` reads. No decision depends on them."""

    __slots__ = (
        "batches_sent",
        "bytes_sent",
        "credit_stalls",
        "dropped",
        "expired",
        "hwm_hits",
        "shed",
        "superseded",
        "transfers_refused",
        "unsendable",
    )

    def __init__(self) -> None:
        self.bytes_sent = self.batches_sent = self.hwm_hits = self.credit_stalls = 0
        self.dropped = self.expired = self.unsendable = self.shed = self.transfers_refused = 0
        self.superseded = 0  # transfers and followers; the priority queue has a count of its own


class SendQueueDrain(abc.ABC):
    """The queues of a `SendQueue`, and their draining under credit and back-pressure.

    It is a base class of `SendQueue` and not a member, so that sending a message touches only one object.

    *Credit* is the budget of messages and bytes that the peer has granted. A *ranked* message has a priority or a
    `latest` name. A *run* is one envelope with several messages. A *transfer* is a message that leaves in chunks, and a
    *follower* is a small message that waits behind one. A *lone* message leaves at once, without scheduling the end of
    the pass.

    Three small state machines run side by side. They are flags and not enums, because each `send` reads them.

    The connection:

    | state | shown by | ends at |
    |---|---|---|
    | blocked, also when new | no flag | `_resume`, when the network accepts frames |
    | writable | `_writable` | a `_write` that returns False |
    | lingering, and blocked or writable | `_linger_until` | the last frame that may leave, or the timer |
    | ended, for good | `_ended` | |

    The duty to flush an ordinary message:

    | state | `_flush_follows` | `_is_pass_end_due` | flushed by |
    |---|---|---|---|
    | idle, also after a lone message | False | False | its sender, in `_begin_pass` |
    | batching | True | True | `_end_pass`; the sender only appends |
    | stalled, also when new | True | False | `grant` or `_resume`, when credit or the network is back |

    The back-pressure: `full` is set when the queues reach a limit, and cleared when they are half empty. Senders wait
    meanwhile.
    """

    # The hot attributes. A transport adds its own, and an instance dict with more than 30 attributes is slow.
    __slots__ = (
        "__dict__",
        "__weakref__",
        "_batch_bytes_max",
        "_batch_messages_max",
        "_bulk",
        "_bytes_queued",
        "_counts",
        "_departures",
        "_early_flush_at",
        "_ended",
        "_exempt",
        "_flush_follows",
        "_held_replies",
        "_is_pass_end_due",
        "_is_plain",
        "_lender",
        "_limits",
        "_messages_queued",
        "_open",
        "_passing_bytes",
        "_run",
        "_sends_runs",
        "_slow_path_bytes",
        "_writable",
        "full",
    )

    def __init__(self, loop: asyncio.AbstractEventLoop, limits: Limits) -> None:
        self._loop = loop
        self._now = loop.time
        # The owner of the connection may replace these two.
        self.on_dropped: Callable[[Envelope, str], None] = lambda envelope, reason: None
        self.receivers = PeerReceivers()

        # The states of the class docstring.
        self._writable = False
        self._linger_until: float | None = None
        self._linger_timer: asyncio.TimerHandle | None = None
        self._ended = False
        self._flush_follows = True
        self._is_pass_end_due = False
        self.full = False
        self._flushing = False  # guards `_flush` against re-entry

        # Limits and credit.
        self._limits = limits
        self._batch_messages_max = min(limits.batch_messages_max, limits.outbox_messages_max)
        self._batch_bytes_max = min(limits.batch_bytes_max, limits.outbox_bytes_max)
        # the batch size at which `send` takes the slow path; 0 while transfers are open
        self._slow_path_bytes = self._batch_bytes_max
        self._window = SendWindow()
        self._group_credit_attachments_min = 2

        # The queues, in the order in which they drain.
        self._exempt: deque[QueuedBatch] = deque()  # they need no credit; the last one is still taking envelopes
        self._held_replies: list[QueuedBatch] = []  # they enter `_exempt` when the link's window has space
        self._held_reply_bytes = 0
        self._passing_bytes = 0  # of the batches that are never held, sent since the window last admitted a reply
        self._transfers = TransferScheduler(limits)
        self._bulk: TransferScheduler | None = None  # `_transfers` while a transfer is open, else None
        self._ranked: RankedQueue | None = None  # made when first used
        self._sealed: deque[QueuedBatch] = deque()
        self._open = QueuedBatch()
        self._run = CLOSED_RUN  # the bodies in the last envelope of the open batch; that batch's `size` omits them
        self._messages_queued = self._bytes_queued = 0  # without the open batch and the transfers
        self._batches_sealed = self._sealed_departed = 0  # totals, by which a transfer or a sender waits for a batch

        # What waits for the queues to drain.
        self._waiters: dict[object, asyncio.Future[None]] = {}  # senders that wait for capacity, in FIFO order
        self._departures: dict[asyncio.Future[None], Callable[[], bool]] = {}  # see `_track_departure`
        self._on_idle: Callable[[], None] | None = None  # see `when_idle`
        self._pace_timer: asyncio.TimerHandle | None = None  # fires when the next chunk may leave
        self._release_timer: asyncio.TimerHandle | None = None  # fires when a held reply may leave
        self._resume_timer: asyncio.TimerHandle | None = None  # ends the block by a full window; see `_flush`

        # The recent traffic, which decides whether a message leaves alone, early, or at the end of its pass.
        self._messages_sent = 0
        self._sent_before_pass = 0
        self._early_flush_at = _EARLY_FLUSH_MIN  # this many exempt envelopes do not wait for the end of the pass
        self._lone_read_count = 0  # the value of `_read_count` when a message last left alone
        self._lone_sent_at = 0.0
        self._busy_until = 0.0  # no message leaves alone before this loop time

        # The form in which messages leave.
        self._is_plain = True  # no attachments, chunks or clock stamps; see `use_payload_forms`
        self._sends_runs = False
        self._compressor: FrameCompressor | None = None  # if this connection compresses
        self._lender: Lender | None = None  # set if the peer is on this host
        self._clock_stamp_sent_at = 0.0

        self._counts = _Counts()
        self._has_logged_drop = False

    @abc.abstractmethod
    def _write(self, frame: bytes, attachments: Sequence[Buffer] = ()) -> bool:
        """Hand one message to the network, which must accept it. Return whether the network would accept another."""

    @abc.abstractmethod
    def _after_transfer(self) -> None:
        """Queue the messages that waited for a transfer which has ended."""

    def _read_count(self) -> int:
        """Return a counter of the transport's socket reads; 0 if the transport does not count them."""
        return 0

    @abc.abstractmethod
    def _mute_callbacks(self) -> None:
        """Stop delivering events and batches, because the owner has closed the connection."""

    @abc.abstractmethod
    def _shut_down(self) -> None:
        """Release all resources, and call `_end`. Idempotent."""

    def set_lender(self, lender: Lender) -> None:
        """See `Connection.set_lender`."""
        self._lender = lender

    def use_detour(self, staging: StagingBudget | None, stripes: int) -> None:  # noqa: B027 - most transports have none
        """See `Connection.use_detour`."""

    def add_stripes(self, count: int) -> bool:
        """See `Connection.add_stripes`."""
        return False

    def _gather(self, fragments: Sequence[bytes]) -> bytes:
        """Return the frame that carries a batch which is given as fragments."""
        return b"".join(fragments)

    def _takes_whole(self, size: int) -> bool:
        """Return whether an attachment of this size can leave unchunked without delaying the connection."""
        return False

    def grant_bulk(self, total: int) -> None:
        """See `Connection.grant_bulk`."""
        self._transfers.grant(total)
        if self._writable:
            self._continue_sending()

    @property
    def bulk_full(self) -> bool:
        """See `Connection.bulk_full`."""
        return self._bulk is not None and self._bulk.full

    def shed(self, priority: int, size: int) -> list[Envelope]:
        """See `Connection.shed`."""
        if self._ranked is None:
            return []
        dropped, freed = self._ranked.shed(priority, size)
        self._messages_queued -= len(dropped)
        self._bytes_queued -= freed
        self._counts.shed += len(dropped)
        for envelope in dropped:
            self.on_dropped(envelope, "a more urgent message has taken its place in the send queue")
        return dropped

    def copy_lent(self) -> None:
        """See `Connection.copy_lent`."""
        self._copy_queued(can_change)

    def _copy_queued(self, needs_copy: Callable[[object], bool]) -> None:
        """Copy the queued attachments that `needs_copy` selects.

        A chunked call keeps its arguments uncopied, because the end of the call withdraws its transfer.
        """
        for holder in (*self._sealed, self._open, *(self._ranked or ())):
            if holder.attachments:
                holder.attachments = owned(holder.attachments, needs_copy)
        for transfer in self._transfers:
            if transfer.envelope.kind != _CALL:
                transfer.parts = owned(transfer.parts, needs_copy)
        for follower in self._transfers.order.followers:
            if type(parcel := follower.envelope.body) is Parcel:
                parcel.attachments = owned(parcel.attachments, needs_copy)

    def _track_departure(self, parcel: Parcel, has_left: Callable[[], bool]) -> None:
        """Give the sender of a queued parcel a future that completes when the parcel has left, if that sender waits."""
        if parcel.departures is not None and not self._ended and not has_left():
            parcel.departures.append(departure := self._loop.create_future())
            self._departures[departure] = has_left

    def _settle_departures(self) -> None:
        """Complete the futures of the parcels that have left, or all futures if the connection has ended."""
        for departure, has_left in tuple(self._departures.items()):
            if departure.done() or self._ended or has_left():
                del self._departures[departure]
                if not departure.done():
                    departure.set_result(None)

    def compress(self) -> None:
        """See `Connection.compress`."""
        self._compressor = self._compressor or FrameCompressor()

    def hold_back(self, messages: int, bytes_: int) -> None:
        """See `Connection.hold_back`."""
        self._window.hold_back(messages, bytes_)
        if self._writable:
            self._continue_sending()

    def limit_batches(self, bytes_: int) -> None:
        """See `Connection.limit_batches`."""
        self._batch_bytes_max = min(self._limits.batch_bytes_max, self._limits.outbox_bytes_max, bytes_)
        if self._bulk is None:  # the end of the last transfer sets it otherwise
            self._slow_path_bytes = self._batch_bytes_max

    @property
    def backlog(self) -> int:
        """See `Connection.backlog`."""
        return self._bytes_queued + self._open.size + self._run.size

    @property
    def has_credit(self) -> bool:
        """See `Connection.has_credit`."""
        return self._window.open

    def grant(self, messages: int, bytes_: int) -> None:
        """See `Connection.grant`."""
        self._window.grant(messages, bytes_)
        if self._writable:
            self._continue_sending()

    def has_capacity(self, size: int) -> bool:
        """See `Connection.has_capacity`."""
        return not self.full and (size <= self._limits.chunk_bytes or not self.bulk_full)

    async def wait_capacity(self, size: int = 0) -> None:
        """See `Connection.wait_capacity`. The capacity remains for a `send` before the next `await`."""
        place = object()  # a sender keeps its place if an earlier one has used up the capacity
        try:
            while not self.has_capacity(size) and not self._ended:
                waiter = self._waiters[place] = self._loop.create_future()
                await waiter
        finally:
            self._waiters.pop(place, None)

    def when_idle(self, callback: Callable[[], None]) -> None:
        """See `Connection.when_idle`."""
        if self._ended:
            return
        self._on_idle = callback
        if not self._is_pass_end_due:
            self._loop.call_soon(self._notify_idle)  # otherwise `_end_pass` calls it

    def close(self, linger_s: float = 0.0) -> None:
        """See `Connection.close`."""
        if self._ended or self._linger_until is not None:
            return
        self._linger_until = self._now() + linger_s
        self._mute_callbacks()
        if linger_s <= 0 or self._is_drained():
            self._shut_down()
        else:
            self._linger_timer = self._loop.call_later(linger_s, self._shut_down)

    def _stats(self, intake: Intake) -> ConnectionStats:
        """Return the connection's counters, including those of its receiving half."""
        return ConnectionStats(
            messages_sent=self._messages_sent,
            bytes_sent=self._counts.bytes_sent,
            batches_sent=self._counts.batches_sent,
            expired=self._counts.expired,
            unsendable=self._counts.unsendable,
            hwm_hits=self._counts.hwm_hits,
            credit_stalls=self._counts.credit_stalls,
            dropped=self._counts.dropped,
            queued_messages=self._messages_queued + self._open.messages + len(self._transfers),
            queued_bytes=self.backlog,
            batches_received=intake.batches,
            malformed=intake.malformed,
            transfers=len(self._transfers),
            transfers_bytes=self._transfers.queued_bytes,
            transfers_refused=self._counts.transfers_refused,
            superseded=self._counts.superseded + (0 if self._ranked is None else self._ranked.superseded),
            credit_messages=self._window.messages_left,
            shed=self._counts.shed,
            packed_bytes_in=0 if self._compressor is None else self._compressor.bytes_in,
            packed_bytes_out=0 if self._compressor is None else self._compressor.bytes_out,
        )

    @property
    def _idle(self) -> bool:
        """Whether no batch is queued, and no chunk could leave now."""
        return not (self._open.envelopes or self._sealed or self._exempt or self._ranked) and not self._bulk_ready()

    def _is_drained(self) -> bool:
        """Return whether nothing is queued that could leave without a further grant of credit."""
        if self._exempt or self._bulk_ready(within_s=math.inf):
            return False
        return not (self._open.envelopes or self._sealed or self._ranked) or not self._window.open

    def _bulk_ready(self, within_s: float = 0.0) -> bool:
        """Return whether a chunk could leave now, or after a pause of at most `within_s`."""
        bulk = self._bulk
        return (
            bulk is not None
            and self._window.open_for_bulk
            and bulk.ready(self._now() + within_s, self._sealed_departed)
        )

    def _resume(self) -> None:
        """Resume sending, because the network accepts frames again."""
        if self._ended or self._writable:
            return
        if self._resume_timer is not None:
            self._resume_timer.cancel()
        self._writable = True
        self._continue_sending()

    def _end(self) -> None:
        """End the connection: drop the queued messages and wake all waiting senders. Idempotent."""
        for envelope in self._unsent():
            self.on_dropped(envelope, "the connection has ended")
        self._counts.dropped += self._messages_queued + self._open.messages + self._transfers.clear()
        self._bulk = None
        if self._pace_timer is not None:
            self._pace_timer.cancel()
        self._ended = self._flush_follows = True
        self._writable = self.full = False
        self._on_idle = None
        self._end_run()
        self._open = QueuedBatch()
        self._sealed.clear()
        self._exempt.clear()
        self._held_replies.clear()
        if self._ranked is not None:
            self._ranked.clear()
        self._messages_queued = self._bytes_queued = 0
        if self._lender is not None:
            self._lender.end()
        if self._linger_timer is not None:
            self._linger_timer.cancel()
        self._settle_departures()
        self._wake()

    def _unsent(self) -> Iterator[Envelope]:
        """Yield the queued envelopes that need credit."""
        for batch in (*self._sealed, self._open):
            yield from batch.envelopes
        for ranked in self._ranked or ():
            yield ranked.envelope
        for message in (*self._transfers, *self._transfers.order.followers):
            yield message.envelope

    def _continue_sending(self) -> None:
        """Resume sending after a wait for credit, pacing or the network."""
        if self._is_pass_end_due:
            return
        if self._idle:
            self._flush_follows = False
            self._notify_idle()
        else:
            self._begin_pass()

    def _begin_pass(self, may_be_lone: bool = False) -> None:
        """Flush the queues, and schedule `_end_pass` so that further messages of this loop pass are batched.

        With `may_be_lone`, the first message after a socket read leaves without scheduling `_end_pass`. A message that
        closely follows it waits for the end of the pass.
        """
        if self._is_pass_end_due or not may_be_lone or not self._follows_lone_send():
            self._flush()
        if self._ended or self._is_pass_end_due:
            return
        if may_be_lone and self._lone_read_count and self._writable and self._on_idle is None and self._idle:
            self._flush_follows = False
            self._sent_before_pass = self._messages_sent
            return
        self._is_pass_end_due = self._flush_follows = True
        self._loop.call_soon(self._end_pass)

    def _follows_lone_send(self) -> bool:
        """Return whether this message should be batched. If not, record that it leaves alone."""
        turn, now = self._read_count(), self._now()
        if now < self._busy_until:
            return True
        if turn and turn == self._lone_read_count and now - self._lone_sent_at < _FOLLOW_UP_S:
            return True
        self._lone_read_count, self._lone_sent_at = turn, now
        return False

    def _end_pass(self) -> None:
        """Flush this loop pass's messages, or begin an idle period if nothing waits and the pass sent few."""
        self._is_pass_end_due = False
        if self._ended:
            return
        before, self._sent_before_pass = self._sent_before_pass, self._messages_sent
        if self._idle and self._sent_before_pass - before < _EARLY_FLUSH_MIN:
            self._early_flush_at = _EARLY_FLUSH_MIN
            # while the network accepts no frames, `_resume` will flush
            self._flush_follows = not self._writable
            self._notify_idle()
            return
        self._flush()
        if self._lone_read_count and self._messages_sent - self._sent_before_pass > 1:
            self._busy_until = self._now() + _BUSY_S
        self._sent_before_pass = self._messages_sent
        self._early_flush_at = max(_EARLY_FLUSH_MIN, (self._messages_sent - before) // 4)
        if self._writable and self._window.open:
            # A pass that sent messages marks the next pass as busy, so that a steady stream is coalesced.
            self._is_pass_end_due = True
            self._loop.call_soon(self._end_pass)
        else:
            self._notify_idle()

    def _notify_idle(self) -> None:
        callback = self._on_idle
        if callback is not None and self._writable and self._idle and not self._is_pass_end_due:
            self._on_idle = None
            callback()

    def _take_open(self) -> QueuedBatch:
        """Close the open batch and return it. A new, empty batch takes its place."""
        if self._run is not CLOSED_RUN:
            self._end_run()
        batch, self._open = self._open, QueuedBatch()
        return batch

    def _end_run(self) -> None:
        self._open.size += self._run.close()
        self._run = CLOSED_RUN

    def _flush(self) -> None:
        """Write every message that may leave. A nested call, such as by an `on_expired` that sends, returns at once."""
        if self._flushing:
            return
        self._flushing = True
        try:
            while self._writable:
                bulk = self._bulk
                if self._exempt:
                    self._send_batch(self._uncount(self._exempt.popleft()), needs_credit=False)
                # the condition itself sends the chunk; if none can leave, the small messages go on
                elif bulk is not None and self._is_chunk_due(bulk) and self._send_chunk(bulk):
                    pass
                elif not (self._sealed or self._open.envelopes or self._ranked):
                    break
                elif not self._window.open:
                    self._counts.credit_stalls += 1
                    break
                # `choose` returns False when it is the ordinary messages' turn
                elif self._ranked and self._ranked.choose(bool(self._sealed or self._open.envelopes)):
                    # Nothing can replace a `latest` value in a socket, so a full window blocks like a full socket.
                    may_wait = bulk is None and self._linger_until is None and self._ranked.is_next_named
                    if (path := self._sample_path(self._now()) if may_wait else None) and not path.chunk_bytes:
                        self._writable = False
                        self._resume_timer = self._loop.call_later(path.poll_s, self._resume)
                        break
                    batch = QueuedBatch()
                    batch.envelopes, batch.size, batch.timed, batch.attachments = self._ranked.pop()
                    if path:
                        path.on_sent(batch.size)
                    self._send_batch(self._uncount(batch), needs_credit=True)
                elif self._sealed:
                    self._sealed_departed += 1
                    self._send_batch(self._uncount(self._sealed.popleft()), needs_credit=True)
                else:
                    self._send_batch(self._take_open(), needs_credit=True)
        finally:
            self._flushing = False
        if self._departures:
            self._settle_departures()
        if self.full:
            self._clear_full()
        if self._bulk is not None:
            self._await_pace(self._bulk)
        if self._linger_until is not None and self._writable and self._is_drained():
            self._shut_down()

    def _uncount(self, batch: QueuedBatch) -> QueuedBatch:
        self._messages_queued -= batch.messages
        self._bytes_queued -= batch.size
        return batch

    def _send_batch(self, batch: QueuedBatch, needs_credit: bool) -> None:
        """Encode a batch, write it to the network, and spend its credit."""
        envelopes = self._stamp_deadlines(batch) if batch.timed else batch.envelopes
        if not envelopes or self._ended:  # an `on_expired` may have closed this connection
            return
        in_runs = 0
        for run in batch.runs:
            # a run of one message leaves as that message
            if len(run.body) == 1:
                run.body = run.body[0]
            else:
                run.kind = _RUN
                in_runs += len(run.body) - 1
        unstamped, trace = envelopes, None
        if batch.timed and needs_credit and not (self._is_plain or batch.attachments):
            now = self._now()
            if len(envelopes) > 1 and (trace := common_trace(envelopes)):
                set_meta(envelopes, None)
            if trace or now - self._clock_stamp_sent_at >= _CLOCK_S:
                self._clock_stamp_sent_at = now
                # the stamp's `id` carries the loop time in milliseconds
                envelopes = [Envelope(_SENT, "", int(now * 1000), 0, trace), *envelopes]
        try:
            if batch.joined_bytes_max:
                fragments = encode_fragments(envelopes)
                size = sum(map(len, fragments))
            else:
                frame = encode_batch(envelopes)
                size = len(frame)  # before compression, because credit counts the bytes that the peer must hold
        except LocalProtocolError:
            size = _UNSENDABLE
        # the size estimate omits `meta`, which may be far larger than the bodies
        if size > self._limits.frame_bytes_max:
            if trace:
                set_meta(unstamped, trace)
            self._send_singly(unstamped, needs_credit)
            return
        messages = len(envelopes) + in_runs
        if batch.joined_bytes_max:
            frame = self._gather(fragments)
        handle_bytes = 0
        if self._compressor is not None:
            frame = self._compressor.compress(frame)
        if batch.attachments:
            attachments = batch.attachments
            if self._lender is not None:
                handle_bytes = handle_weight(attachments)
                attachments = handle_frames(attachments, self._lender)
            size += sum(map(len, attachments))
            self._writable = self._write(frame, attachments)
        else:
            self._writable = self._write(frame)
        if needs_credit:
            self._window.spend(messages, size + handle_bytes)
        if needs_credit or size <= self._batch_bytes_max:
            self._passing_bytes += size
        # a clock stamp is not counted as a message
        self._messages_sent += messages - (envelopes[0].kind == _SENT)
        self._counts.bytes_sent += size
        self._counts.batches_sent += 1
        if self._bulk is not None and needs_credit:
            self._bulk.on_small(size)
        if not self._writable:
            self._counts.hwm_hits += 1

    def _is_chunk_due(self, bulk: TransferScheduler) -> bool:
        """Return whether a chunk goes next. Chunks and waiting small messages alternate, with equal shares of bytes."""
        return bulk.is_due or not (self._sealed or self._open.envelopes or self._ranked)

    def _send_chunk(self, bulk: TransferScheduler) -> bool:
        """Drop expired transfers, and send one chunk if one may leave. Return whether a chunk was sent."""
        now = self._now()
        for late in bulk.expire(now):
            self._counts.expired += 1
            self._after_transfer()
            self.on_dropped(late.envelope, _EXPIRED)
            if late.on_expired is not None:
                late.on_expired(late.envelope)
        if not self._window.open_for_bulk:
            return False
        window = self._sample_path(now) if now >= bulk.resumes_at else None
        if window is not None and (self._held_replies or not window.chunk_bytes):  # replies go first
            bulk.pause_until(now + window.poll_s)
        was_full = bulk.full
        bytes_max = self._limits.chunk_bytes if window is None else window.chunk_bytes
        chunk = bulk.next_chunk(now, self._sealed_departed, self._takes_whole, bytes_max)
        if chunk is None:
            return False
        if chunk.failure:
            self._counts.unsendable += 1
            logger.error("a large message cannot be sent: %s; dropped", chunk.failure)
        size = len(chunk.frame) + sum(map(len, chunk.attachments))
        self._writable = self._write(chunk.frame, chunk.attachments)
        if window is not None:
            window.on_sent(size)
        self._window.spend(
            chunk.envelopes, size if len(chunk.attachments) < self._group_credit_attachments_min else group_credit(size)
        )
        self._messages_sent += chunk.envelopes
        self._counts.bytes_sent += size
        self._counts.batches_sent += 1
        if not self._writable:
            self._counts.hwm_hits += 1
        # a transfer has ended, or the last abort has left
        if chunk.done is not None or not bulk:
            self._after_transfer()
        elif was_full and not bulk.full:
            self._wake()
        return True

    def _sample_path(self, now: float) -> ChunkWindow | None:
        """Return the current window for chunks, or None if only the peer's credit limits them."""
        return None

    def _await_pace(self, bulk: TransferScheduler) -> None:
        if self._pace_timer is None and bulk.resumes_at > self._now():
            self._pace_timer = self._loop.call_at(bulk.resumes_at, self._on_pace)

    def _on_pace(self) -> None:
        self._pace_timer = None
        if self._bulk is not None:
            self._await_pace(self._bulk)  # a timer may fire early, and the pause may have grown
        if self._writable:
            self._continue_sending()

    def _send_singly(self, envelopes: list[Envelope], needs_credit: bool) -> None:
        """Send each envelope of a failed batch alone, so that only the unsendable envelopes are dropped."""
        if len(envelopes) == 1:
            self._counts.unsendable += 1
            logger.error(
                "an envelope of kind %d to %r cannot be encoded into one frame of frame_bytes_max=%d; dropped",
                envelopes[0].kind, envelopes[0].to, self._limits.frame_bytes_max,
            )  # fmt: skip
            return
        for envelope in envelopes:
            single = QueuedBatch()
            single.envelopes.append(envelope)
            single.runs = [envelope] if envelope.kind == _RUN else []
            self._send_batch(single, needs_credit)

    def _stamp_deadlines(self, batch: QueuedBatch) -> list[Envelope]:
        """Write the remaining time into each envelope with a deadline, and return the envelopes that have not expired.

        Expired envelopes are counted, and passed to `on_dropped` and to their `on_expired`.
        """
        now = self._now()
        expired: dict[int, tuple[Envelope, OnExpired | None]] = {}
        floor = math.floor
        for envelope, deadline_at, on_expired in batch.timed:
            if deadline_at <= now:
                expired[id(envelope)] = envelope, on_expired
            else:
                envelope.deadline_ms = floor((deadline_at - now) * 1000.0) or 1  # 0 would mean the receiver's default
        if not expired:
            return batch.envelopes
        self._counts.expired += len(expired)
        for envelope, callback in expired.values():
            self.on_dropped(envelope, _EXPIRED)
            if callback is not None:
                callback(envelope)
        return [envelope for envelope in batch.envelopes if id(envelope) not in expired]

    def _clear_full(self) -> None:
        """Wake senders when the queue is half empty. Waking them for each batch would cost more than it gains."""
        if (
            2 * self._messages_queued <= self._limits.outbox_messages_max
            and 2 * self._bytes_queued <= self._limits.outbox_bytes_max
        ):
            self.full = False
            self._wake()

    def _wake(self) -> None:
        for waiter in self._waiters.values():
            if not waiter.done():
                waiter.set_result(None)
