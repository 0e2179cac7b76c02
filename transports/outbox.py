"""The coalescing queue in front of a connection, shared by every transport.

Envelopes queue in a list that becomes one batch. The first of an idle period leaves at once; those that follow within
the same pass of the event loop leave together at its end, or earlier when they fill a batch (or, of answers, a share
of what the last pass has made). An idle period begins with the first pass that has sent nothing. The point is the cost
of a message: one `send` on a ZeroMQ socket costs about 2 us, an append here 0.3 us, and the first message of a burst
still waits for nobody.

To learn that a pass was idle costs a pass. So the first call or answer since something came in (`_turn`) leaves without
that: it may well be a lone one. Only what follows it sees to the end of the pass.

Two queues: `send` needs credit, `send_exempt` does not and goes ahead, also while the other waits for credit.
They never share a batch, so that the first envelope of a batch tells the receiver whether it counts.

Large messages go in pieces (`fdn.transports.bulk`), which take turns with the small ones: after a piece, as many octets
of those may pass.

A batch is encoded when it leaves and not before: only then is it known how much of each deadline is left.
"""

import abc
import asyncio
import functools
import logging
import math
from collections import deque
from collections.abc import Callable, Collection, Sequence
from typing import Any

from fdn.transports.bulk import Bulk, SendRank, Transfer, is_bulk, order_key
from fdn.transports.credit import SendWindow
from fdn.transports.detours import StagingBudget
from fdn.transports.errors import LocalProtocolError, OversizedEnvelope
from fdn.transports.intake import Intake
from fdn.transports.limits import Limits
from fdn.transports.open_run import CLOSED_RUN, OpenRun
from fdn.transports.packing import Packer
from fdn.transports.parcel import ATTACHED_BYTES_MIN, Buffer, Parcel, lay_out
from fdn.transports.ranks import RankedQueue
from fdn.transports.shm.handles import Lender, as_handles, handle_frames, weight
from fdn.transports.transport import ATTACHMENTS, CHUNKS, RUNS, SENT, ConnectionStats
from fdn.transports.wire.batch import encode_batch, encode_pieces
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.runs import RUN_BYTES_MAX

__all__ = ("OnExpired", "Outbox")

OnExpired = Callable[[Envelope], None]

logger = logging.getLogger("transports.outbox")

# What an envelope weighs beside its body, for the bounds only: array, kind, id, deadline and a usual address.
# Credit counts the bytes really sent.
_ENVELOPE_BYTES = 48
_CAST = int(Kind.CAST)
_RUN = int(Kind.RUN)
_SENT = int(Kind.SENT)
_CLOCK_S = 0.005  # between two words of our clock, where the peer wants to know how old messages are

# Payloads up to this are copied into a batch with others, of so many times the usual size: a frame of its own for each
# would cost both ends as much as all the octets in it.
_JOINED_BYTES_MAX = 256 * 1024 - 1
_JOINED_TIMES = 8
_STAGED_TIMES = 5  # both limits are so many times higher where the batch is copied only once, into shared memory

# Of the answers that one pass makes, each quarter leaves by itself, if it is no fewer than this: else whoever asked for
# 256 things would wait, idle, until all are done, and then we for the next 256. A batch costs some 40 us on its way.
_SHARE_LEAST = 32

_MOMENT_S = 0.001  # after which a message is the first again, though nothing came in


class _Queued:
    """Envelopes that will leave as one batch."""

    __slots__ = ("attachments", "envelopes", "joined", "runs", "size", "timed")

    def __init__(self) -> None:
        self.envelopes: list[Envelope] = []
        self.runs: list[Envelope] = []  # those of them that may hold several messages
        self.size = 0  # estimated bytes
        self.attachments: Sequence[Buffer] = ()  # of the one envelope, if it has any
        self.joined = 0  # the size at which it is full, if it holds payloads that are larger than a usual batch
        self.timed: list[tuple[Envelope, float, OnExpired | None]] = []

    @property
    def messages(self) -> int:
        """How many there are."""
        count = len(self.envelopes)
        for run in self.runs:
            count += len(run.body) - 1
        return count


class Outbox(abc.ABC):
    """The sending half of a `Connection`; a transport derives from it and adds `_write`.

    The transport calls `_resume` when its queue takes frames again (and first when it does so at all), and
    `_end` when the connection is over. Closing belongs here too, because what waits here may linger.
    """

    # What every message touches. A transport adds attributes of its own, and a dict of more than 30 of them is slow.
    __slots__ = (
        "__dict__",
        "__weakref__",
        "_batch_bytes_max",
        "_batch_messages_max",
        "_bulk",
        "_bytes_queued",
        "_deferred",
        "_ended",
        "_exempt",
        "_lender",
        "_limits",
        "_messages_queued",
        "_open",
        "_pass_ends",
        "_run",
        "_share",
        "_slow_at",
        "_writable",
        "full",
    )

    def __init__(self, loop: asyncio.AbstractEventLoop, limits: Limits) -> None:
        self._loop = loop
        self._now = loop.time
        self._limits = limits
        self._batch_messages_max = min(limits.batch_messages_max, limits.outbox_messages_max)
        self._batch_bytes_max = min(limits.batch_bytes_max, limits.outbox_bytes_max)
        self._slow_at = self._batch_bytes_max  # bytes from which `send` looks twice; 0 while transfers are under way
        self._open = _Queued()  # still taking envelopes
        self._run = CLOSED_RUN  # CASTs that are the last envelope of the open batch, in whose size they are not counted
        self._sealed: deque[_Queued] = deque()  # full, waiting
        self._exempt: deque[_Queued] = deque()  # the last one is still taking envelopes
        self._ranked: RankedQueue | None = None  # made when first used
        self._transfers = Bulk(limits)
        self._bulk: Bulk | None = None  # the same, while there are any
        self._bulk_timer: asyncio.TimerHandle | None = None  # for the pace
        self._n_sealed = self._n_departed = 0  # batches that were sealed, and those of them that have left
        self._window = SendWindow()
        self._waiters: dict[asyncio.Future[None], None] = {}  # the first to wait is the first to go on
        self._writable = False
        self._flushing = False
        self._pass_ends = False  # `_end_pass` is scheduled
        self._deferred = True  # somebody else will flush: `_end_pass`, `_resume` or `grant`
        self._ended = False
        self._linger_until: float | None = None  # set by `close`
        self._linger_timer: asyncio.TimerHandle | None = None
        self._packer: Packer | None = None  # if this connection compresses
        self._attaches = False  # whether the peer takes attachments
        self._lender: Lender | None = None  # if it is on this host
        self._chunks = False  # and pieces
        self._clocks = False  # and clocks
        self._runs = False  # and runs
        self._clocked_at = 0.0
        self._messages_queued = 0  # all but the open batch
        self._bytes_queued = 0
        self._messages_sent = self._bytes_sent = self._batches_sent = 0
        self._refused = 0  # transfers that the peer would not take
        self._dropped = self._expired = self._unsendable = self._hwm_hits = self._credit_stalls = 0
        self._n_shed = 0
        self._dropping = False
        self._share = _SHARE_LEAST  # exempt envelopes that leave without waiting for the end of the pass
        self._sent_before = 0  # messages, at the end of the pass before
        self._on_idle: Callable[[], None] | None = None
        self._left_in = 0  # the turn in which a message left by itself
        self._left_at = 0.0
        self.full = False

    @abc.abstractmethod
    def _write(self, frame: bytes, attachments: Sequence[Buffer] = ()) -> bool:
        """Hand one message to the network, which takes it in any case. Returns whether it would take another."""

    def _turn(self) -> int:
        """The number of times that something came in; 0 if the transport does not count them."""
        return 0

    @abc.abstractmethod
    def _hush(self) -> None:
        """From now on hand up neither events nor batches: the owner has closed the connection."""

    @abc.abstractmethod
    def _shut(self) -> None:
        """Release everything, and call `_end`. Idempotent."""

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
        if size >= self._slow_at:
            self._send_slowly(envelope, deadline_at, on_expired)
        else:
            batch.size = size
            envelopes = batch.envelopes
            envelopes.append(envelope)
            if deadline_at:
                batch.timed.append((envelope, deadline_at, on_expired))
            if len(envelopes) >= self._batch_messages_max:
                self._seal()
        if not self._deferred:
            self._begin_pass(bool(deadline_at))

    def send_cast(self, to: str, body: Any) -> OpenRun:
        """See `Connection.send_cast`.

        Raises:
            OversizedEnvelope: The body does not fit into one frame.
        """
        run = self._run
        if to is run.to and run.add(body):
            return run
        batch = self._open
        if batch.joined and run is CLOSED_RUN and self._bulk is None and type(body) is bytes and self._deferred:
            size = batch.size + len(body) + _ENVELOPE_BYTES
            if size < batch.joined and self._batch_bytes_max <= len(body) <= _JOINED_BYTES_MAX:  # `_join`, shortened
                batch.envelopes.append(Envelope(_CAST, to, 0, 0, None, body))
                batch.size = size
                return CLOSED_RUN
        if run is not CLOSED_RUN:
            self._end_run()
            if len(run.bodies) >= self._batch_messages_max:
                self._seal()
        batch = self._open
        room = self._slow_at - batch.size - _ENVELOPE_BYTES
        run = OpenRun(to, room, self._batch_messages_max)
        if not self._runs or not run.add(body):
            self.send(Envelope(_CAST, to, 0, 0, None, body))
            return CLOSED_RUN
        envelope = Envelope(_RUN, to, 0, 0, None, run.bodies)
        batch.envelopes.append(envelope)
        batch.runs.append(envelope)
        batch.size += _ENVELOPE_BYTES
        self._run = run
        if len(batch.envelopes) >= self._batch_messages_max:
            self._seal()
        if not self._deferred:
            self._begin_pass()
        return run

    def send_exempt(self, envelope: Envelope) -> None:
        """See `Connection.send_exempt`.

        Raises:
            OversizedEnvelope: The body does not fit into one frame.
        """
        if self._ended:
            return
        if self._bulk is not None and envelope.kind == Kind.CANCEL:
            self.withdraw((Kind.CALL, Kind.ITEM), envelope.id)
        body = envelope.body
        size = _ENVELOPE_BYTES if body is None else len(body) + _ENVELOPE_BYTES
        attachments: Sequence[Buffer] = ()
        if size > self._batch_bytes_max:
            if self._put_bulk(envelope, is_answer=True):
                return
            envelope, attachments, size = self._fit(envelope, size)
        elif not self._pass_ends and self._writable and not self._exempt and self._turn() and not self._follows():
            alone = _Queued()
            alone.envelopes.append(envelope)
            self._depart(alone, needs_credit=False)
            self._sent_before = self._messages_sent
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
            batch = _Queued()
            self._exempt.append(batch)
        batch.envelopes.append(envelope)
        batch.size += size
        if attachments:  # it is alone, because of its size
            batch.attachments = attachments
        self._messages_queued += 1  # `_count`, inlined for every reply
        self._bytes_queued += size
        if self._messages_queued >= limits.outbox_messages_max or self._bytes_queued >= limits.outbox_bytes_max:
            self.full = True
        if self._writable and (not self._pass_ends or len(batch.envelopes) >= self._share):
            self._begin_pass(True)

    def lend_by(self, lender: Lender) -> None:
        """See `Connection.lend_by`."""
        self._lender = lender

    def use_detour(self, staging: StagingBudget | None, stripes: int) -> None:  # noqa: B027 - most transports have none
        """See `Connection.use_detour`."""

    def _is_staging(self) -> bool:
        """Whether large messages go through shared memory."""
        return False

    def _gather(self, pieces: Sequence[bytes]) -> bytes:
        """Return the frame that carries a batch which is given in pieces."""
        return b"".join(pieces)

    def _takes_whole(self, size: int) -> bool:
        """Whether an attachment of this size can leave in one piece without holding up the connection."""
        return False

    def agree(self, features: Collection[str]) -> None:
        """See `Connection.agree`."""
        self._attaches = ATTACHMENTS in features
        self._chunks = self._attaches and CHUNKS in features
        self._clocks = SENT in features
        self._runs = RUNS in features and self._batch_bytes_max < RUN_BYTES_MAX

    def grant_bulk(self, total: int) -> None:
        """See `Connection.grant_bulk`."""
        self._transfers.grant(total)
        if self._writable:
            self._go_on()

    @property
    def bulk_full(self) -> bool:
        """See `Connection.bulk_full`."""
        return self._bulk is not None and self._bulk.full

    def withdraw(self, kinds: Collection[int], message_id: int) -> None:
        """See `Connection.withdraw`."""
        if self._bulk is not None:
            transfer = self._bulk.find(kinds, message_id)
            if transfer is not None:
                self._drop_transfer(transfer)

    def on_refused(self, transfer_id: int) -> Envelope | None:
        """See `Connection.on_refused`."""
        transfer = self._transfers.by_id(transfer_id)
        if transfer is None:
            message = self._transfers.ended(transfer_id)
            self._refused += message is not None
            return message
        self._refused += 1
        self._drop_transfer(transfer, tell=False)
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
        self._send_slowly(envelope, deadline_at, on_expired, (priority, latest))
        if not self._deferred:
            self._begin_pass()

    def shed(self, priority: int, size: int) -> list[Envelope]:
        """See `Connection.shed`."""
        if self._ranked is None:
            return []
        dropped, freed = self._ranked.shed(priority, size)
        self._messages_queued -= len(dropped)
        self._bytes_queued -= freed
        self._n_shed += len(dropped)
        return dropped

    def compress(self) -> None:
        """See `Connection.compress`."""
        self._packer = self._packer or Packer()

    def hold_back(self, messages: int, bytes_: int) -> None:
        """See `Connection.hold_back`."""
        self._window.hold_back(messages, bytes_)
        if self._writable:
            self._go_on()

    def limit_batches(self, bytes_: int) -> None:
        """See `Connection.limit_batches`."""
        self._batch_bytes_max = min(self._limits.batch_bytes_max, self._limits.outbox_bytes_max, bytes_)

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
            self._go_on()

    def has_room(self, size: int) -> bool:
        """See `Connection.has_room`."""
        return not self.full and (size <= self._limits.chunk_bytes or not self.bulk_full)

    async def wait_room(self, size: int = 0) -> None:
        """See `Connection.wait_room`. Whoever calls `send` before the next `await` finds the room still there."""
        while not self.has_room(size) and not self._ended:
            waiter = self._loop.create_future()
            self._waiters[waiter] = None
            try:
                await waiter
            finally:
                self._waiters.pop(waiter, None)

    def when_idle(self, callback: Callable[[], None]) -> None:
        """See `Connection.when_idle`."""
        if self._ended:
            return
        self._on_idle = callback
        if not self._pass_ends:
            self._loop.call_soon(self._tell_idle)  # else the end of the pass will

    def close(self, linger_s: float = 0.0) -> None:
        """See `Connection.close`."""
        if self._ended or self._linger_until is not None:
            return
        self._linger_until = self._now() + linger_s
        self._hush()
        if linger_s <= 0 or self._spent():
            self._shut()
        else:
            self._linger_timer = self._loop.call_later(linger_s, self._shut)

    def _stats(self, intake: Intake) -> ConnectionStats:
        """The counters, with those of the receiving half."""
        return ConnectionStats(
            messages_sent=self._messages_sent,
            bytes_sent=self._bytes_sent,
            batches_sent=self._batches_sent,
            expired=self._expired,
            unsendable=self._unsendable,
            hwm_hits=self._hwm_hits,
            credit_stalls=self._credit_stalls,
            dropped=self._dropped,
            queued_messages=self._messages_queued + self._open.messages + len(self._transfers),
            queued_bytes=self.backlog,
            batches_received=intake.batches,
            malformed=intake.malformed,
            transfers=len(self._transfers),
            transfers_bytes=self._transfers.queued_bytes,
            transfers_refused=self._refused,
            superseded=0 if self._ranked is None else self._ranked.superseded,
            credit_messages=self._window.messages_left,
            shed=self._n_shed,
            packed_bytes_in=0 if self._packer is None else self._packer.bytes_in,
            packed_bytes_out=0 if self._packer is None else self._packer.bytes_out,
        )

    @property
    def _idle(self) -> bool:
        """Whether nothing waits here."""
        return not (self._open.envelopes or self._sealed or self._exempt or self._ranked) and not self._bulk_ready()

    def _spent(self) -> bool:
        """Whether nothing waits here that could leave without a further grant."""
        if self._exempt or self._bulk_ready():
            return False
        return not (self._open.envelopes or self._sealed or self._ranked) or not self._window.open

    def _bulk_ready(self) -> bool:
        """Whether a piece could leave now."""
        bulk = self._bulk
        return bulk is not None and self._window.open_for_bulk and bulk.ready(self._now(), self._n_departed)

    def _resume(self) -> None:
        """The network takes frames again."""
        if self._ended or self._writable:
            return
        self._writable = True
        self._go_on()

    def _end(self) -> None:
        """The connection is over: drop what waits, and let nobody wait any longer. Idempotent."""
        self._dropped += self._messages_queued + self._open.messages + self._transfers.clear()
        self._bulk = None
        if self._bulk_timer is not None:
            self._bulk_timer.cancel()
        self._ended = self._deferred = True
        self._writable = self.full = False
        self._on_idle = None
        self._end_run()
        self._open = _Queued()
        self._sealed.clear()
        self._exempt.clear()
        if self._ranked is not None:
            self._ranked.clear()
        self._messages_queued = self._bytes_queued = 0
        if self._lender is not None:
            self._lender.end()
        if self._linger_timer is not None:
            self._linger_timer.cancel()
        self._wake()

    def _go_on(self) -> None:
        """What held us up is gone."""
        if self._pass_ends:
            return
        if self._idle:
            self._deferred = False
            self._tell_idle()
        else:
            self._begin_pass()

    def _begin_pass(self, may_be_lone: bool = False) -> None:
        if self._pass_ends or not may_be_lone or not self._follows():
            self._flush()
        if self._ended or self._pass_ends:
            return
        if may_be_lone and self._left_in and self._writable and self._on_idle is None and self._idle:
            self._deferred = False
            self._sent_before = self._messages_sent
            return
        self._pass_ends = self._deferred = True
        self._loop.call_soon(self._end_pass)

    def _follows(self) -> bool:
        """Whether a message has left by itself just now, so that this one and others can leave together."""
        turn, now = self._turn(), self._now()
        if turn and turn == self._left_in and now - self._left_at < _MOMENT_S:
            return True
        self._left_in, self._left_at = turn, now
        return False

    def _end_pass(self) -> None:
        self._pass_ends = False
        if self._ended:
            return
        before, self._sent_before = self._sent_before, self._messages_sent
        if self._idle and self._sent_before - before < _SHARE_LEAST:
            self._share = _SHARE_LEAST
            self._deferred = not self._writable
            self._tell_idle()
            return
        self._flush()
        self._sent_before = self._messages_sent
        self._share = max(_SHARE_LEAST, (self._messages_sent - before) // 4)
        if self._writable and self._window.open:
            # What was sent in this pass makes the next one busy too, so that a steady stream is coalesced.
            self._pass_ends = True
            self._loop.call_soon(self._end_pass)
        else:
            self._tell_idle()

    def _tell_idle(self) -> None:
        callback = self._on_idle
        if callback is not None and self._writable and self._idle and not self._pass_ends:
            self._on_idle = None
            callback()

    def _drop_exempt(self, envelope: Envelope) -> None:
        """Nobody waits to send these, so the bound is kept by dropping: the peer asks and does not read the answers."""
        self._dropped += 1
        if not self._dropping:
            self._dropping = True
            logger.error(
                "exempt_bytes_max=%d wait for a peer that does not read; dropping, first an envelope of kind %d",
                self._limits.exempt_bytes_max,
                envelope.kind,
            )

    def _send_slowly(
        self, envelope: Envelope, deadline_at: float, on_expired: OnExpired | None, rank: SendRank | None = None
    ) -> None:
        """Queue an envelope that has a rank, fills its batch, goes in pieces, or waits behind a transfer."""
        body = envelope.body
        size = _ENVELOPE_BYTES if body is None else len(body) + _ENVELOPE_BYTES
        if size > self._batch_bytes_max and self._put_bulk(envelope, deadline_at, on_expired, rank=rank):
            return
        before = None if self._bulk is None else self._bulk.last_of(order_key(envelope, rank))
        if before is None:
            self._append(envelope, size, deadline_at, on_expired, rank)
        else:
            self._fit(envelope, size)  # raises while the sender can still be told
            before.followers.append((envelope, deadline_at, on_expired, rank))
            self._count(1, size)

    def _append(
        self, envelope: Envelope, size: int, deadline_at: float, on_expired: OnExpired | None, rank: SendRank | None
    ) -> None:
        if rank is not None:
            attachments: Sequence[Buffer] = ()
            if size > self._batch_bytes_max:
                envelope, attachments, size = self._fit(envelope, size)
            if self._ranked is None:
                self._ranked = RankedQueue(self._batch_messages_max, self._batch_bytes_max)
            self._count(*self._ranked.put(envelope, size, rank[0], rank[1], deadline_at, on_expired, attachments))
            return
        if size > self._batch_bytes_max:
            envelope, size = self._join(envelope, size) or self._make_way(envelope, size)
        batch = self._open
        batch.envelopes.append(envelope)
        batch.size += size
        if deadline_at:
            batch.timed.append((envelope, deadline_at, on_expired))
        if len(batch.envelopes) >= self._batch_messages_max or batch.size >= (batch.joined or self._batch_bytes_max):
            self._seal()

    def _put_bulk(
        self,
        envelope: Envelope,
        deadline_at: float = 0.0,
        on_expired: OnExpired | None = None,
        is_answer: bool = False,
        rank: SendRank | None = None,
    ) -> bool:
        """Let a message go in pieces, if it is one that does. False: nothing was done."""
        body, limits = envelope.body, self._limits
        whole_bytes_max = limits.chunk_bytes
        if is_answer and envelope.kind == Kind.REPLY and self._is_short_of_exempt_room():
            whole_bytes_max = ATTACHED_BYTES_MIN
        if not self._chunks or self._ended or len(body) <= whole_bytes_max:
            return False
        if type(body) is bytes:
            body = Parcel.of_buffer(body)
        elif type(body) is not Parcel:
            body = Parcel.of_body(body)
        elif self._lender is not None and all(len(part) <= whole_bytes_max for part in as_handles(body.attachments)[0]):
            return False  # what lies in shared memory goes as a word of where
        if not is_bulk(body, whole_bytes_max):
            return False
        if len(body.body) > limits.chunk_bytes:
            body = body.with_body_beside()
        if len(body) > limits.transfer_bytes_max:
            raise OversizedEnvelope(len(body), limits.transfer_bytes_max)
        transfers = self._transfers
        if is_answer and 0 < transfers.queued_answers_bytes > limits.exempt_bulk_bytes_max - len(body):
            self._drop_exempt(envelope)
            return True
        fields = (envelope.kind, envelope.to, envelope.id, envelope.deadline_ms, envelope.meta)
        transfer = transfers.put(Envelope(*fields, body), deadline_at, on_expired, is_answer)
        if rank is not None:
            transfer.key, transfer.priority = order_key(envelope, rank), rank[0]
        if transfer.key is not None:
            self._hold_end(transfer)
        self._end_run()
        self._bulk, self._slow_at = transfers, 0
        if not self._deferred:
            self._begin_pass()
        return True

    def _is_short_of_exempt_room(self) -> bool:
        """Whether medium replies must wait as transfers, which have a higher limit, so that a burst is not dropped."""
        limits = self._limits
        return 2 * self._bytes_queued >= limits.exempt_bytes_max and len(self._transfers) < limits.outbox_messages_max

    def _hold_end(self, transfer: Transfer) -> None:
        """Keep a transfer's end behind the queued messages of its priority, which may have its key."""
        if self._ranked:
            transfer.is_clear = functools.partial(self._ranked.has_passed, transfer.priority, self._ranked.last_number)
        if not transfer.priority:
            transfer.after = self._n_sealed + bool(self._open.envelopes)  # first, because sealing may flush
            if self._open.envelopes:
                self._seal()

    def _drop_transfer(self, transfer: Transfer, tell: bool = True) -> None:
        self._transfers.drop(transfer, tell)
        self._after_transfer(transfer)
        if self._writable:
            self._go_on()

    def _after_transfer(self, transfer: Transfer) -> None:
        """One has ended, however it did: what waited for it may go on."""
        self._end_run()
        same_key = [] if transfer.key is None else [each for each in self._transfers if each.key == transfer.key]
        if earlier := [each for each in same_key if each.id < transfer.id]:  # it was given up before its turn
            earlier[-1].followers += transfer.followers
        else:
            was_flushing, self._flushing = self._flushing, True  # or the next transfer could pass these followers
            try:
                self._release(transfer)
                if same_key:
                    self._hold_end(same_key[0])
            finally:
                self._flushing = was_flushing
        if not self._transfers:
            self._bulk, self._slow_at = None, self._batch_bytes_max
        if not self._transfers.full:
            self._wake()

    def _release(self, transfer: Transfer) -> None:
        for envelope, deadline_at, on_expired, rank in transfer.followers:
            size = _ENVELOPE_BYTES if envelope.body is None else len(envelope.body) + _ENVELOPE_BYTES
            self._messages_queued -= 1
            self._bytes_queued -= size
            self._append(envelope, size, deadline_at, on_expired, rank)

    def _join(self, envelope: Envelope, size: int) -> tuple[Envelope, int] | None:
        """Let a payload of some 100 KiB travel inside the open batch, if it is plain octets. None: nothing was done."""
        body = envelope.body
        octets = body.only if type(body) is Parcel else body
        limits, scale = self._limits, _STAGED_TIMES if self._is_staging() else 1
        if type(octets) is not bytes or len(octets) > min(scale * _JOINED_BYTES_MAX, limits.body_bytes_max):
            return None
        full_at = min(scale * _JOINED_TIMES * self._batch_bytes_max, limits.outbox_bytes_max, limits.body_bytes_max)
        batch = self._open
        if batch.envelopes and (batch.attachments or batch.size + size > full_at):
            self._seal()
        self._open.joined = full_at
        return Envelope(envelope.kind, envelope.to, envelope.id, envelope.deadline_ms, envelope.meta, octets), size

    def _make_way(self, envelope: Envelope, size: int) -> tuple[Envelope, int]:
        """Let a large envelope travel alone: behind others in one batch it might outgrow the frame."""
        envelope, attachments, size = self._fit(envelope, size)
        if self._open.envelopes:
            self._seal()
        self._open.attachments = attachments
        return envelope, size

    def _fit(self, envelope: Envelope, size: int) -> tuple[Envelope, Sequence[Buffer], int]:
        """The form in which a large envelope leaves: with its parts beside it, if the peer takes them so. And what it
        weighs then.
        """
        body = envelope.body
        if type(body) is bytes and self._attaches and len(body) >= ATTACHED_BYTES_MIN:
            body = Parcel.of_buffer(body)
        if type(body) is not Parcel:
            self._check_fits(size - _ENVELOPE_BYTES)
            return envelope, (), size
        fields = (envelope.kind, envelope.to, envelope.id, envelope.deadline_ms, envelope.meta)
        if not self._attaches:
            self._check_fits(len(body))
            return Envelope(*fields, body.inline()), (), size
        shared: Sequence[int] = ()
        if self._lender is not None:
            parts, shared = as_handles(body.attachments)
            if shared:
                body = Parcel(body.body, parts)
                # At least so much that it still travels alone.
                size = max(self._batch_bytes_max, len(body) + weight(parts) + _ENVELOPE_BYTES)
        for part in (*body.attachments, body.body):
            self._check_fits(len(part))
        return *lay_out(Envelope(*fields, body), shared), size

    def _check_fits(self, body_bytes: int) -> None:
        if body_bytes > self._limits.body_bytes_max:
            raise OversizedEnvelope(body_bytes, self._limits.body_bytes_max)

    def _seal(self) -> None:
        """Close the open batch; unless we must wait, it leaves now, so that the I/O thread works beside us."""
        batch = self._take_open()
        if self._ended:
            return
        self._sealed.append(batch)
        self._n_sealed += 1
        self._count(batch.messages, batch.size)
        if self._writable and self._pass_ends:
            self._flush()

    def _take_open(self) -> _Queued:
        """The open batch, to which nothing is added any more."""
        if self._run is not CLOSED_RUN:
            self._end_run()
        batch, self._open = self._open, _Queued()
        return batch

    def _end_run(self) -> None:
        self._open.size += self._run.close()
        self._run = CLOSED_RUN

    def _flush(self) -> None:
        """Write what may leave. Not reentrant: an `on_expired` that calls `send` finds the loop below still running."""
        if self._flushing:
            return
        self._flushing = True
        try:
            while self._writable:
                bulk = self._bulk
                if self._exempt:
                    self._depart(self._uncount(self._exempt.popleft()), needs_credit=False)
                elif bulk is not None and self._is_turn_of(bulk) and self._depart_piece(bulk):
                    pass
                elif not (self._sealed or self._open.envelopes or self._ranked):
                    break
                elif not self._window.open:
                    self._credit_stalls += 1
                    break
                elif self._ranked and self._ranked.choose(bool(self._sealed or self._open.envelopes)):
                    batch = _Queued()
                    batch.envelopes, batch.size, batch.timed, batch.attachments = self._ranked.pop()
                    self._depart(self._uncount(batch), needs_credit=True)
                elif self._sealed:
                    self._n_departed += 1
                    self._depart(self._uncount(self._sealed.popleft()), needs_credit=True)
                else:
                    self._depart(self._take_open(), needs_credit=True)
        finally:
            self._flushing = False
        if self.full:
            self._make_room()
        if self._bulk is not None and self._bulk_timer is None and self._bulk.resumes_at > self._now():
            self._bulk_timer = self._loop.call_at(self._bulk.resumes_at, self._on_pace)
        if self._linger_until is not None and self._writable and self._spent():
            self._shut()

    def _count(self, messages: int, size: int) -> None:
        self._messages_queued += messages
        self._bytes_queued += size
        limits = self._limits
        if self._messages_queued >= limits.outbox_messages_max or self._bytes_queued >= limits.outbox_bytes_max:
            self.full = True

    def _uncount(self, batch: _Queued) -> _Queued:
        self._messages_queued -= batch.messages
        self._bytes_queued -= batch.size
        return batch

    def _depart(self, batch: _Queued, needs_credit: bool) -> None:
        envelopes = self._stamp(batch) if batch.timed else batch.envelopes
        if not envelopes or self._ended:  # an `on_expired` may have closed us
            return
        in_runs = 0
        for run in batch.runs:
            if len(run.body) == 1:
                run.kind, run.body = _CAST, run.body[0]
            else:
                in_runs += len(run.body) - 1
        if self._clocks and needs_credit and batch.timed and not batch.attachments:
            now = self._now()
            if now - self._clocked_at >= _CLOCK_S:
                self._clocked_at = now
                envelopes = [Envelope(Kind.SENT, "", int(now * 1000)), *envelopes]
        try:
            if batch.joined:
                pieces = encode_pieces(envelopes)
                size = sum(map(len, pieces))
            else:
                frame = encode_batch(envelopes)
                size = len(frame)  # before it is packed: credit counts what the peer has to hold
        except LocalProtocolError:
            self._depart_singly(envelopes, needs_credit)
            return
        if size > self._limits.frame_bytes_max:  # metas far larger than bodies
            self._depart_singly(envelopes, needs_credit)
            return
        messages = len(envelopes) + in_runs
        if batch.joined:
            frame = self._gather(pieces)
        weighs = 0
        if self._packer is not None:
            frame = self._packer.pack(frame)
        if batch.attachments:
            attachments = batch.attachments
            if self._lender is not None:
                weighs = weight(attachments)
                attachments = handle_frames(attachments, self._lender)
            size += sum(map(len, attachments))
            self._writable = self._write(frame, attachments)
        else:
            self._writable = self._write(frame)
        if needs_credit:
            self._window.spend(messages, size + weighs)
        self._messages_sent += messages - (envelopes[0].kind == _SENT)
        self._bytes_sent += size
        self._batches_sent += 1
        if self._bulk is not None and needs_credit:
            self._bulk.on_small(size)
        if not self._writable:
            self._hwm_hits += 1

    def _is_turn_of(self, bulk: Bulk) -> bool:
        """Whether a piece goes before the small messages that wait: every second turn, counted in octets."""
        return bulk.is_due or not (self._sealed or self._open.envelopes or self._ranked)

    def _depart_piece(self, bulk: Bulk) -> bool:
        """Send one piece of a transfer, if one may leave."""
        now = self._now()
        for late in bulk.expire(now):
            self._expired += 1
            self._after_transfer(late)
            if late.on_expired is not None:
                late.on_expired(late.envelope)
        if not self._window.open_for_bulk:
            return False
        was_full = bulk.full
        piece = bulk.next_piece(now, self._n_departed, self._takes_whole)
        if piece is None:
            return False
        if piece.failure:
            self._unsendable += 1
            logger.error("a large message cannot be sent: %s; dropped", piece.failure)
        size = len(piece.frame) + sum(map(len, piece.attachments))
        self._writable = self._write(piece.frame, piece.attachments)
        self._window.spend(piece.envelopes, size)
        self._messages_sent += piece.envelopes
        self._bytes_sent += size
        self._batches_sent += 1
        if not self._writable:
            self._hwm_hits += 1
        if piece.done is not None or not bulk:
            self._after_piece(piece.done)
        elif was_full and not bulk.full:
            self._wake()
        return True

    def _after_piece(self, done: Transfer | None) -> None:
        if done is not None:
            self._after_transfer(done)
        else:  # the last of them was given up, and the receiver knows
            self._bulk, self._slow_at = None, self._batch_bytes_max

    def _on_pace(self) -> None:
        self._bulk_timer = None
        if self._writable:
            self._go_on()

    def _depart_singly(self, envelopes: list[Envelope], needs_credit: bool) -> None:
        """One envelope that cannot be sent must not take its neighbours with it."""
        if len(envelopes) == 1:
            self._unsendable += 1
            logger.error(
                "an envelope of kind %d to %r cannot be encoded into one frame of frame_bytes_max=%d; dropped",
                envelopes[0].kind, envelopes[0].to, self._limits.frame_bytes_max,
            )  # fmt: skip
            return
        for envelope in envelopes:
            single = _Queued()
            single.envelopes.append(envelope)
            single.runs = [envelope] if envelope.kind == _RUN else []
            self._depart(single, needs_credit)

    def _stamp(self, batch: _Queued) -> list[Envelope]:
        """Write what is left of each deadline; leave out, count and hand back what has none left."""
        now = self._now()
        expired: dict[int, tuple[Envelope, OnExpired | None]] = {}
        for envelope, deadline_at, on_expired in batch.timed:
            left = deadline_at - now
            if left <= 0.0:
                expired[id(envelope)] = envelope, on_expired
            else:
                envelope.deadline_ms = math.floor(left * 1000.0) or 1  # 0 would mean the receiver's default
        if not expired:
            return batch.envelopes
        self._expired += len(expired)
        for envelope, callback in expired.values():
            if callback is not None:
                callback(envelope)
        return [envelope for envelope in batch.envelopes if id(envelope) not in expired]

    def _make_room(self) -> None:
        """Half empty is room: waking senders for each batch would cost more than it brings."""
        if (
            2 * self._messages_queued <= self._limits.outbox_messages_max
            and 2 * self._bytes_queued <= self._limits.outbox_bytes_max
        ):
            self.full = False
            self._wake()

    def _wake(self) -> None:
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)
