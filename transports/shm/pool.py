"""All shared memory segments of one node: its own, those that it has mapped, and those in flight to peers.

**In flight.** A handle is valid only if its segment still exists when the handle arrives. So the sender keeps a
reference to the segment (`lend`) until the receiver confirms its mapping (`returned`), or the connection ends
(`forget`). Receivers map a segment when its message arrives, before dispatch. So a message that is dropped, or whose
receiver crashes, leaves nothing behind.

**Spares.** Fresh pages, and even the first touch of old pages through a new mapping, cost several times as much as
writing to them. So segments of up to `spare_bytes_max` in total stay mapped. Such a *spare* is reused under a new name,
once its last lease has ended and no other process has a lock on it. All other segments end with their last reference.

Any thread may allocate a segment, and a segment ends on the thread that drops its last reference. Everything else
belongs to one thread.
"""

import os
import threading
import weakref
from typing import TYPE_CHECKING, Final

from fdn.transports.errors import SegmentUnavailable
from fdn.transports.leases import BufferLease
from fdn.transports.shm.file_locks import FOLDER, is_cooling_down, is_name, open_shared, sweep
from fdn.transports.shm.mapping_cache import MappingCache
from fdn.transports.shm.segment import Segment, make_segment, release_segment, rename_unused

if TYPE_CHECKING:
    from fdn.transports.stats import PoolStats

__all__ = ("SegmentLender", "SegmentPool")

_PAGE: Final = 4096
_WASTE: Final = 2  # a spare may be this many times larger than the request


class SegmentLender:
    """The `Lender` of one connection: it lends segments to the connection's peer, which is on this host."""

    __slots__ = ("_pool", "peer")

    def __init__(self, pool: "SegmentPool", peer: str) -> None:
        self._pool = pool
        self.peer = peer

    def lend(self, segment: Segment) -> int:
        """See `SegmentPool.lend`."""
        return self._pool.lend(segment, self)

    def end(self) -> None:
        """Release all lent segments, because the connection has ended."""
        self._pool.forget(self)


class SegmentPool:
    """Allocates, lends and maps the shared memory segments of one node.

    Args:
        bytes_max: The limit on the bytes of this node's own segments.
        segments_max: The limit on own and mapped segments together. Each costs two descriptors.
        spare_bytes_max: The limit on the bytes of spares, and separately on idle mappings of other processes' segments.
    """

    def __init__(self, bytes_max: int, segments_max: int, spare_bytes_max: int, folder: str = FOLDER) -> None:
        self._folder = folder
        self._bytes_max = bytes_max
        self._segments_max = segments_max
        self._spare_bytes_max = spare_bytes_max
        self._allocation_lock = threading.Lock()
        # the living segments that this node has created, spares included
        self._own: weakref.WeakSet[Segment] = weakref.WeakSet()
        self._mappings = MappingCache(folder, spare_bytes_max, self._release)
        self._kept: list[Segment] = []  # the segments kept for reuse, oldest first; those without a lease are spares
        # the segments in flight, by token
        self._lent: dict[int, tuple[SegmentLender, BufferLease]] = {}
        self._next_token = 1
        self._passed = self._received = self._copied = self._refused = self._lost = self._swept = 0

    # -- allocation

    def allocate(self, size: int) -> memoryview:
        """Return a writable view of a segment of at least `size` bytes, with undefined content. Any thread may call it.

        It takes about a third of a second a GiB, unless a spare is reused.

        Raises:
            SegmentUnavailable: /dev/shm is full or absent, or a limit is reached.
        """
        # round up to whole pages
        size = -(-size // _PAGE) * _PAGE
        with self._allocation_lock:
            segment = self._reuse_spare(size)
            if segment is None:
                segment = self._create(size)
            return segment.view()

    # -- lending and receiving

    def lend(self, segment: Segment, lender: "SegmentLender") -> int:
        """Keep a segment alive while a handle to it is in flight. Return the token with which the peer releases it."""
        token = self._next_token
        self._next_token += 1
        self._lent[token] = (lender, segment.lease())
        self._passed += 1
        return token

    def returned(self, token: int, peer: str) -> bool:
        """Release a segment that the peer has mapped, or never will. Return whether the token was this peer's.

        The peer is checked because any peer can send any token.
        """
        lent = self._lent.get(token)
        if lent is None or lent[0].peer != peer:
            return False
        del self._lent[token]
        return True

    def forget(self, lender: "SegmentLender") -> None:
        """Release the segments lent through a connection that has ended. Their handles will not arrive."""
        for token in [token for token, (by, _) in self._lent.items() if by is lender]:
            del self._lent[token]

    def receive(self, name: str, offset: int, length: int) -> memoryview:
        """Return a handle's bytes, read-only: a view of the segment, or a copy if too many segments are mapped.

        Raises:
            SegmentUnavailable: The segment is missing, or lacks these bytes.
        """
        try:
            if offset < 0 or length < 1:
                raise SegmentUnavailable(f"bytes {offset} to {offset + length} of segment {name[:64]}")
            view = self._view(name, offset, length)
        except SegmentUnavailable:
            self._lost += 1
            raise
        self._received += 1
        return view

    def settle(self) -> None:
        """Cache the new mappings that are unreferenced.

        Call it after the handlers of the buffers from `receive` have run.
        """
        self._mappings.settle()

    def tidy(self) -> None:
        """Drop the idle mappings whose files have been removed. Call it periodically."""
        self._mappings.drop_idle(only_removed=True)

    # -- housekeeping

    @property
    def is_cooling_down(self) -> bool:
        """Whether `sweep` would do nothing, because a long sweep has just finished."""
        return is_cooling_down(self._folder)

    def sweep(self) -> int:
        """Remove the files that killed processes left behind, and return their number.

        It blocks; any thread may call it.
        """
        removed = sweep(self._folder)
        self._swept += removed
        return removed

    def stats(self) -> "PoolStats":
        from fdn.transports.stats import PoolStats

        with self._allocation_lock:
            spares = self._spares()
            own = [segment for segment in self._own if not any(segment is spare for spare in spares)]
        mapped = list(self._mappings.used.values())
        return PoolStats(
            own=len(own),
            own_bytes=sum(segment.nbytes for segment in own),
            mapped=len(mapped),
            mapped_bytes=sum(segment.nbytes for segment in mapped),
            spare_bytes=sum(spare.nbytes for spare in spares),
            in_flight=len(self._lent),
            passed=self._passed,
            received=self._received,
            copied=self._copied,
            refused=self._refused,
            lost=self._lost,
            swept=self._swept,
        )

    def close(self) -> None:
        """Release all unreferenced segments. A segment in use lives until its last reference goes. Idempotent."""
        self._lent.clear()
        self._mappings.drop_idle()
        with self._allocation_lock:
            self._spare_bytes_max = 0
            self._kept.clear()

    def _release(self, fd: int, name: str, size: int) -> None:
        release_segment(self._folder, fd, name)

    def _spares(self) -> list[Segment]:
        return [kept for kept in self._kept if not kept.is_leased]

    def _reuse_spare(self, size: int) -> Segment | None:
        """Return a spare of a fitting size, renamed for reuse, or None."""
        # The least recently used segment comes first, because it is the likeliest to be free. A reused one moves to the
        # end.
        for at, spare in enumerate(self._kept):
            if not size <= spare.nbytes <= size * _WASTE or spare.is_leased:
                continue
            if rename_unused(self._folder, spare):
                self._kept.append(self._kept.pop(at))
                return spare
            if not spare.is_reusable:
                self._evict(spare)
                break  # the indexes have shifted, and a new segment serves as well
        return None

    def _create(self, size: int) -> Segment:
        try:
            self._ensure_capacity(size)
            segment = make_segment(self._folder, size, self._release)
        except SegmentUnavailable:
            self._refused += 1
            raise
        self._own.add(segment)
        if self._evict_to_keep(size):
            self._kept.append(segment)
        return segment

    def _evict_to_keep(self, size: int) -> bool:
        """Evict spares until a segment of this size can be kept for reuse. Return whether it can."""
        for spare in self._spares():
            if sum(kept.nbytes for kept in self._kept) + size <= self._spare_bytes_max:
                break
            self._evict(spare)
        return sum(kept.nbytes for kept in self._kept) + size <= self._spare_bytes_max

    def _ensure_capacity(self, size: int) -> None:
        """Evict spares until a new segment of this size is within the limits, or raise `SegmentUnavailable`."""
        spares = self._spares()
        while spares and (
            sum(segment.nbytes for segment in self._own) + size > self._bytes_max
            or len(self._own) + len(self._mappings) >= self._segments_max
        ):
            self._evict(spares.pop(0))
        own = sum(segment.nbytes for segment in self._own)
        if own + size > self._bytes_max:
            raise SegmentUnavailable(f"{size} bytes more than {own} would exceed shared.bytes_max={self._bytes_max}")
        if len(self._own) + len(self._mappings) >= self._segments_max:
            raise SegmentUnavailable(f"shared.segments_max={self._segments_max} segments are in use")

    def _evict(self, spare: Segment) -> None:
        """Stop keeping a spare. Its segment ends when the caller's last reference to it goes."""
        self._kept = [kept for kept in self._kept if kept is not spare]

    def _view(self, name: str, offset: int, length: int) -> memoryview:
        mappings = self._mappings
        if name not in mappings.used and len(self._own) + len(mappings) >= self._segments_max:
            mappings.drop_idle()
            if len(self._own) + len(mappings) >= self._segments_max and is_name(name):
                return self._copy(name, offset, length)
        segment = mappings.map(name, offset + length)
        if offset + length > segment.nbytes:
            raise SegmentUnavailable(f"bytes {offset} to {offset + length} of segment {name} of {segment.nbytes}")
        return segment.view()[offset : offset + length]

    def _copy(self, name: str, offset: int, length: int) -> memoryview:
        try:
            fd = open_shared(self._folder, name)
            try:
                if os.fstat(fd).st_size < offset + length:
                    raise SegmentUnavailable(f"segment {name} has no bytes {offset} to {offset + length}")
                data = bytearray(length)
                if os.preadv(fd, [data], offset) != length:
                    raise SegmentUnavailable(f"segment {name} was cut off while it was read")
            finally:
                os.close(fd)
        except OSError as error:
            raise SegmentUnavailable(f"segment {name} cannot be read: {error}") from error
        self._copied += 1
        return memoryview(data).toreadonly()
