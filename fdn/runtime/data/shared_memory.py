"""Shared memory between the nodes of one host: users fill segments, which travel as handles without a copy.

Each node creates a probe file in shared memory (`fdn.transports.shm.same_host_probe`), and names it in its HELLO. A
peer that can see the file is on this host, and says so in its WELCOME. A connection to that peer then sends a handle
for each attachment that lies in a segment.

The receiver maps the segment when the message arrives. It acknowledges that in a CORE message to `fdn.shm`, whose body
is the array of the handles' tokens.
"""

import asyncio
import dataclasses
import logging
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.errors import Unreachable, to_wire
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import cancel
from fdn.settings import SharedSettings
from fdn.transports.buffer_ownership import PrivateSegment
from fdn.transports.detours import StagingBudget
from fdn.transports.errors import SegmentUnavailable
from fdn.transports.offload import offload
from fdn.transports.parcel import Parcel
from fdn.transports.shm.handles import Lender
from fdn.transports.shm.pool import SegmentLender, SegmentPool
from fdn.transports.shm.same_host_probe import ProbeFile, can_open_probe
from fdn.transports.wire.envelope import Envelope, Kind

if TYPE_CHECKING:
    from fdn.transports.stats import PoolStats

__all__ = ("SHM", "NodeSharedMemory")

SHM: Final = "fdn.shm"
_log = logging.getLogger(__name__)
_encode = msgspec.msgpack.Encoder().encode
_tokens = msgspec.msgpack.Decoder(list[int])
_LOG_EVERY_S: Final = 1.0


class NodeSharedMemory:
    """One node's shared-memory pool and probe file. All methods but `allocate` belong to the data plane's loop.

    Args:
        node: This node's id, for errors.

    Attributes:
        probe: The name of the probe file, for handshakes; empty if shared memory is not used.
        staging: The limit for large messages in shared memory; None if they travel as frames.
        malformed: The number of acknowledgements that could not be decoded.
    """

    def __init__(self, node: str, settings: SharedSettings, loop: asyncio.AbstractEventLoop) -> None:
        self._node = node
        self._settings = settings
        self._loop = loop
        self._pool = SegmentPool(settings.bytes_max, settings.segments_max, settings.spare_bytes_max)
        self._probe = ProbeFile() if settings.enabled else None
        # one lender per connection to a peer on this host
        self._loans: set[SegmentLender] = set()
        # The timer of the next sweep. `_sweeping` is the latest sweep itself, which runs on another thread.
        self._sweep: asyncio.TimerHandle | None = None
        self._sweeping: asyncio.Future[int] | None = None
        self._warned_at = -_LOG_EVERY_S
        self.malformed = 0
        staging_bytes_max = min(settings.staging_bytes_max, settings.bytes_max)
        self.staging = StagingBudget(staging_bytes_max) if staging_bytes_max else None

    @property
    def probe(self) -> str:
        return "" if self._probe is None else self._probe.name

    def checked_probe(self) -> str:
        """Return `probe` for a handshake, after restoring its file if that was removed."""
        if self._probe is not None and self._probe.restore():
            _log.warning(
                "another program removed this node's files in /dev/shm, so existing shared arrays travel as copies; "
                "systemd does that at logout (RemoveIPC), unless the user is a system user or has lingering enabled"
            )
        return self.probe

    def start(self) -> None:
        """Start the periodic sweep that removes the segments of killed processes."""
        if self.probe:
            self._begin_sweep()

    def sees(self, probe: str) -> bool:
        """Whether a peer that names this probe is on this host."""
        return bool(self.probe) and can_open_probe(probe)

    def lender(self, peer: str) -> Lender | None:
        """Return the lender for a new connection to a peer on this host, or None if shared memory is not used."""
        if not self.probe:
            return None
        loan = _Loan(self, self._pool, peer)
        self._loans.add(loan)
        return loan

    def allocate(self, size: int) -> memoryview:
        """Return a buffer to fill: shared memory if possible, otherwise private memory. Any thread may call it."""
        if self.probe and size:
            try:
                # A segment may be larger than the requested size.
                return self._pool.allocate(size)[:size]
            except SegmentUnavailable as full:
                self._warn(full)
        return memoryview(PrivateSegment(size))

    def map_shared(self, session: Session, envelopes: Iterable[Envelope]) -> list[Envelope]:
        """Replace the handles in received messages with mapped memory, and acknowledge them to the sender.

        Returns:
            The messages to dispatch. A message whose segment is gone is left out, and its waiting caller gets an error.
        """
        good: list[Envelope] = []
        tokens: list[int] = []
        for envelope in envelopes:
            parcel = envelope.body
            handles = parcel.handles if type(parcel) is Parcel else []
            # Tokens are acknowledged even if mapping fails, so that the sender can release their segments.
            tokens += [handle.token for handle in handles]
            if handles:
                try:
                    envelope.body = parcel.mapped(self._pool.receive)
                except SegmentUnavailable as lost:
                    self._on_lost(session, envelope, lost, good)
                    continue
            good.append(envelope)
        session.reply(Envelope(Kind.CORE, SHM, 0, 0, None, msgspec.Raw(_encode(tokens))))
        self._loop.call_soon(self._pool.settle)  # after the synchronous handlers have run
        return good

    def on_mapped(self, origin: Any, envelope: Envelope, ticket: Any) -> None:
        """Handle a peer's confirmation that it has mapped the handles with these tokens."""
        if origin.is_client:
            return
        try:
            tokens = _tokens.decode(envelope.body)
        except ValueError, RecursionError:
            self.malformed += 1
            return
        for token in tokens:
            self._pool.returned(token, origin.peer)

    def stats(self) -> "PoolStats":
        staging = self.staging or StagingBudget(0)
        return dataclasses.replace(
            self._pool.stats(), staging_bytes=staging.bytes, staged=staging.staged, unstaged=staging.unstaged
        )

    async def close(self) -> None:
        """Release all unreferenced memory. Idempotent."""
        cancel(self._sweep)
        self._sweep = None
        if self._sweeping is not None:
            await asyncio.wait((self._sweeping,))
        if self._probe is not None:
            self._probe.close()
        self._pool.close()

    def on_loan_ended(self, loan: SegmentLender) -> None:
        """Forget the loan of a connection that has ended."""
        self._loans.discard(loan)

    def _on_lost(self, session: Session, envelope: Envelope, lost: SegmentUnavailable, good: list[Envelope]) -> None:
        """Report a message whose segment is gone, by an error to the remote caller or an error envelope in `good`."""
        self._warn(lost)
        error = Unreachable(
            f"the shared memory of a message from {session.peer} is not there: {lost}",
            hint="try again; its sender ended, or this process has too many files open",
            not_begun=envelope.kind == Kind.CALL,
            maybe_carried_out=envelope.kind != Kind.CALL,
        )
        body = msgspec.Raw(_encode(to_wire(error, node=self._node)))
        if envelope.kind == Kind.CALL:
            session.reply(Envelope(Kind.ERROR, "", envelope.id, 0, None, body))
        elif envelope.kind == Kind.REPLY:
            good.append(Envelope(Kind.ERROR, "", envelope.id, 0, None, body))
        elif envelope.kind == Kind.ITEM:  # a stream with a gap is useless
            good.append(Envelope(Kind.END, envelope.to, envelope.id, 0, None, body))

    def _begin_sweep(self) -> None:
        self._sweep = self._loop.call_later(self._settings.sweep_interval_s, self._begin_sweep)
        self.checked_probe()
        self._pool.tidy()
        if not self._pool.is_cooling_down:
            self._sweeping = offload(self._pool.sweep)

    def _warn(self, error: SegmentUnavailable) -> None:
        """Log why shared memory is not used, at most once a second."""
        now = self._loop.time()
        if now - self._warned_at >= _LOG_EVERY_S:
            self._warned_at = now
            _log.warning("shared memory is not used: %s", error)


class _Loan(SegmentLender):
    """The lender of one connection, which removes itself from `_loans` when the connection ends."""

    __slots__ = ("_sharing",)

    def __init__(self, sharing: NodeSharedMemory, pool: SegmentPool, peer: str) -> None:
        super().__init__(pool, peer)
        self._sharing = sharing

    def end(self) -> None:
        super().end()
        self._sharing.on_loan_ended(self)
