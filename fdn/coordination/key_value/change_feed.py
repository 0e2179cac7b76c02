"""The leader's change feed, for nodes that keep a local replica of the key-value store.

The leader broadcasts committed changes in batches. A node that has missed a batch, or has no replica yet, fetches what
it lacks. `fdn.coordination.key_value.read_replica` is the receiving side.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

import msgspec

from fdn.consensus.machine import Compacted, Get, KeyChange
from fdn.consensus.machine.machine import Machine
from fdn.coordination.requests.messages import CatchUpReply, CatchUpRequest, KeyChangeBatch

__all__ = ("ChangeBroadcaster", "catch_up_page", "change_batches")

_REPLY_BYTES_MAX: Final = 256 << 10  # unless one transaction, or one entry, is larger
_BROADCAST_BYTES_MAX: Final = 48 << 10  # a broadcast carries at most 64 KiB
_BROADCAST_DELAY_S: Final = 0.1


class ChangeBroadcaster:
    """Broadcasts committed changes in batches to the nodes that keep a replica. It runs on the leader.

    Args:
        broadcast: Sends one batch to all of these nodes.
    """

    def __init__(
        self, machine: Machine, loop: asyncio.AbstractEventLoop, broadcast: Callable[[KeyChangeBatch], None]
    ) -> None:
        self._machine = machine
        self._loop = loop
        self._broadcast = broadcast
        self._sent_revision = machine.index
        self._timer: asyncio.TimerHandle | None = None

    def on_applied(self, is_wanted: bool) -> None:
        """Schedule a broadcast. `is_wanted` is false if no node keeps a replica, or this node is not the leader."""
        if not is_wanted:
            self._sent_revision = self._machine.index
        elif self._timer is None:
            self._timer = self._loop.call_later(_BROADCAST_DELAY_S, self._flush)

    def close(self) -> None:
        """Cancel the scheduled broadcast."""
        if self._timer is not None:
            self._timer.cancel()

    def _flush(self) -> None:
        self._timer = None
        try:
            for each in change_batches(self._machine, self._sent_revision):
                self._broadcast(each)
        except Compacted:
            pass  # the history has lost these changes, so each replica must fetch the keys
        self._sent_revision = self._machine.index


def catch_up_page(machine: Machine, request: CatchUpRequest) -> CatchUpReply:
    """Return the next page of what a replica lacks: the changes since its revision, or else the entries.

    Entries are sent if the replica has no revision, is loading entries already, or is older than the history.
    """
    if request.revision and not request.start:
        try:
            changes = machine.history.since(request.revision + 1)
        except Compacted:
            pass
        else:
            revision, batch = next(_batches(changes, _REPLY_BYTES_MAX), (machine.index, ()))
            has_more = len(batch) < len(changes)
            return CatchUpReply(revision if has_more else machine.index, batch, has_more=has_more)
    entries = machine.get(Get("", prefix=True, start=request.start))
    size = 0
    for place, entry in enumerate(entries):
        size += len(entry.key) + len(entry.value)
        if size > _REPLY_BYTES_MAX and place:
            entries = entries[:place]
            break
    return CatchUpReply(machine.index, rows=entries, next=f"{entries[-1].key}\0" if entries else "")


def change_batches(machine: Machine, since: int) -> Iterator[KeyChangeBatch]:
    """Yield the changes after revision `since`, in batches that fit into a broadcast.

    A revision that is too large for a broadcast is left out. The replicas notice the gap, and fetch it.

    Raises:
        Compacted: The history no longer reaches back to `since`.
    """
    for revision, batch in _batches(machine.history.since(since + 1), _BROADCAST_BYTES_MAX):
        if sum(map(_size, batch)) <= _BROADCAST_BYTES_MAX:
            yield KeyChangeBatch(since, revision, batch)
        since = revision


def _batches(changes: Sequence[KeyChange], bytes_max: int) -> Iterator[tuple[int, tuple[KeyChange, ...]]]:
    """Split changes into batches of bounded size, never inside a revision. Yield each with its last revision."""
    batch: list[KeyChange] = []
    size = 0
    for revision in _revisions(changes):
        more = sum(map(_size, revision))
        if batch and size + more > bytes_max:
            yield batch[-1].revision, tuple(batch)
            batch, size = [], 0
        batch += revision
        size += more
    if batch:
        yield batch[-1].revision, tuple(batch)


def _revisions(changes: Iterable[KeyChange]) -> Iterator[list[KeyChange]]:
    """Group the changes by revision, and strip their previous entries."""
    one: list[KeyChange] = []
    for change in changes:
        if one and one[-1].revision != change.revision:
            yield one
            one = []
        one.append(msgspec.structs.replace(change, before=None))
    if one:
        yield one


def _size(change: KeyChange) -> int:
    # `now` is the entry after the change, or None for a deletion. 64 bytes are allowed for the other fields.
    return len(change.key) + (0 if change.now is None else len(change.now.value)) + 64
