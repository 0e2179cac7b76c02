"""The data plane's receiver of large messages, which arrive from all peers as CHUNK envelopes.

A reassembled message goes to the handler of its kind, as if it had arrived in one batch. Large messages have their own
credit window and memory budget. A message holds its share until its handler has consumed it, or its flow has taken it
over (see `fdn.runtime.data.flow_credit`). Only then does the sender get that credit back.
"""

import dataclasses
import logging
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final

import msgspec

from fdn.runtime.data.flow_credit import BatchCredit, FlowTicket
from fdn.runtime.links.sessions import Session
from fdn.transports.limits import Limits
from fdn.transports.reassembly import Assembled, BufferPool, Reassembly, TransferRefusal
from fdn.transports.wire.envelope import Envelope, Kind

if TYPE_CHECKING:
    from fdn.transports.stats import AssemblyStats

__all__ = ("BULK", "ChunkReceiver", "read_bulk_credit")

BULK: Final = "bulk"  # `to` of a CREDIT for the window of large messages
_REASON_MAX: Final = 300  # characters

_log = logging.getLogger(__name__)
_encode = msgspec.msgpack.Encoder().encode
_grants = msgspec.msgpack.Decoder(tuple[int, int | str])


class ChunkReceiver:
    """Reassembles large incoming messages and passes them to their handlers. All methods belong to the user's loop.

    Args:
        limits: The limits on sizes and memory.
        handlers: The data plane's handlers, by envelope kind.
        clock: Times the transfers, to find the slow ones.
        on_dispatched: See `FlowCredit.on_dispatched`.
    """

    def __init__(
        self,
        limits: Limits,
        handlers: Mapping[int, Callable[[Session, Envelope, FlowTicket], None]],
        clock: Callable[[], float],
        on_dispatched: Callable[[FlowTicket], None],
    ) -> None:
        self._limits = limits
        self._handlers = handlers
        self._clock = clock
        self._on_dispatched = on_dispatched
        self._pool = BufferPool(limits)
        # The pool calls this when a new transfer does not fit into the memory budget.
        self._pool.free_capacity = self._evict_slow
        self._assemblies: dict[Session, Reassembly] = {}
        self._closed_stats: AssemblyStats | None = None  # the counters of closed connections
        self._refusals = 0  # counted to limit the log lines

    def on_chunk(self, session: Session, envelope: Envelope) -> None:
        """Process one CHUNK envelope, and dispatch its message if that is complete."""
        assembly = self._assemblies.get(session)
        if assembly is None:
            assembly = self._assemblies[session] = Reassembly(self._pool, self._limits, self._clock)
        result = assembly.on_chunk(envelope.id, envelope.body)
        if type(result) is Assembled:
            self._dispatch(session, result)
            return
        if type(result) is TransferRefusal:
            self._refuse(session, result)
        self._grant(session, assembly.regrant())

    def consumed(self, session: Session, messages: int, size: int) -> None:
        """Release the memory of a consumed large message, and return its credit to the sender."""
        assembly = self._assemblies.get(session)
        if assembly is None:  # the message's connection has closed
            self._pool.release(size)
        else:
            # The result is the new total of credit to send, or None if no grant is due.
            self._grant(session, assembly.consumed(size))

    def session_closed(self, session: Session) -> None:
        """Drop the incomplete messages of a closed session."""
        assembly = self._assemblies.pop(session, None)
        if assembly is not None:
            assembly.close()
            self._closed_stats = _sum(self._closed_total(), assembly.stats(), held=False)

    def trim(self) -> None:
        """Free the pooled buffers that were not used since the last call. Call it periodically."""
        self._pool.trim()

    @property
    def pooled_bytes(self) -> int:
        """The bytes of the buffers that are pooled for later large messages."""
        return self._pool.pooled_bytes

    def stats(self) -> "AssemblyStats":
        """Return the counters, summed over all connections."""
        total = self._closed_total()
        for assembly in self._assemblies.values():
            total = _sum(total, assembly.stats(), held=True)
        return total

    def _closed_total(self) -> "AssemblyStats":
        from fdn.transports.stats import AssemblyStats

        return self._closed_stats or AssemblyStats(0, 0, 0, 0, 0, 0, 0)

    def _dispatch(self, session: Session, assembled: Assembled) -> None:
        envelope = assembled.envelope
        # The credit covers 1 message of `assembled.size` bytes.
        credit = BatchCredit(session, (envelope,), 1, assembled.size, self.consumed, is_large=True)
        ticket = FlowTicket(credit, envelope.to)
        handler = self._handlers.get(envelope.kind)
        kept = [envelope]
        try:
            if session.filter is not None:
                session.filter(kept)
            if kept and handler is not None and envelope.kind != Kind.CHUNK:
                handler(session, envelope, ticket)
        finally:
            self._on_dispatched(ticket)

    def _evict_slow(self, excess: int) -> bool:
        """Evict stalling transfers, slowest first, to free `excess` bytes. Return whether that was possible."""
        slow = sorted(
            (
                # `number` is the transfer's id. Sessions cannot be ordered, so the sort key is only `pace` and
                # `number`.
                (pace, number, size, session)
                for session, assembly in self._assemblies.items()
                for pace, size, number in assembly.slow_transfers()
            ),
            key=lambda each: each[:2],
        )
        if sum(size for _, _, size, _ in slow) < excess:
            return False
        for _, number, size, session in slow:
            assembly = self._assemblies[session]
            self._refuse(session, assembly.evict(number))
            self._grant(session, assembly.regrant())
            excess -= size
            if excess <= 0:
                break
        return True

    def _refuse(self, session: Session, refusal: TransferRefusal) -> None:
        self._refusals += 1
        if self._refusals & (self._refusals - 1) == 0:  # log only at powers of two, so that no peer can fill the disk
            _log.warning(
                "a large message of %s was refused: %s (%d so far)",
                session.peer,
                refusal.reason,
                self._refusals,
                extra={"peer": session.peer},
            )
        # A refusal is a CREDIT that names the transfer, with a reason in place of the total; see `read_bulk_credit`.
        body = msgspec.Raw(_encode((session.hello.epoch, refusal.reason[:_REASON_MAX])))
        session.reply(Envelope(Kind.CREDIT, BULK, refusal.transfer, body=body))

    def _grant(self, session: Session, total: int | None) -> None:
        """Send the cumulative credit for large messages to the sender. None means that no grant is due."""
        if total is not None:
            session.reply(Envelope(Kind.CREDIT, BULK, body=msgspec.Raw(_encode((session.hello.epoch, total)))))


def read_bulk_credit(envelope: Envelope) -> tuple[int, int | str] | None:
    """Decode a CREDIT for large messages: the link epoch, and the granted total or the reason of a refusal.

    Returns:
        None if the body is malformed.
    """
    try:
        return _grants.decode(envelope.body)
    except ValueError, RecursionError:
        return None


def _sum(one: "AssemblyStats", other: "AssemblyStats", held: bool) -> "AssemblyStats":
    """Add two sets of counters. The open transfers and held bytes of `other` count only if `held` is true."""
    return dataclasses.replace(
        one,
        open=one.open + other.open * held,
        held_bytes=one.held_bytes + other.held_bytes * held,
        whole=one.whole + other.whole,
        refused=one.refused + other.refused,
        given_up=one.given_up + other.given_up,
        lost=one.lost + other.lost,
        malformed=one.malformed + other.malformed,
    )
