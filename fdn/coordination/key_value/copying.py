"""The leader's change feed, for nodes that keep a local replica of the key-value store.

The leader broadcasts committed changes in batches. A node that has missed a batch, or has no replica yet, fetches what
it lacks. `fdn.coordination.key_value.keys_copy` is the receiving side.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

import msgspec

from fdn.consensus.machine import Compacted, Get, KeyChange, Machine
from fdn.coordination.requests.messages import Copied, CopyFor, News

__all__ = ("NewsTeller", "copied", "news")

_ANSWER_BYTES_MAX: Final = 256 << 10  # unless one transaction, or one entry, is larger
_NEWS_BYTES_MAX: Final = 48 << 10  # a broadcast carries at most 64 KiB
_TELL_S: Final = 0.1


class NewsTeller:
    """Broadcasts committed changes in batches to the nodes that keep a replica. It runs on the leader.

    Args:
        tell: Sends one batch to all of these nodes.
    """

    def __init__(self, machine: Machine, loop: asyncio.AbstractEventLoop, tell: Callable[[News], None]) -> None:
        self._machine = machine
        self._loop = loop
        self._tell = tell
        self._told = machine.index
        self._timer: asyncio.TimerHandle | None = None

    def on_applied(self, is_wanted: bool) -> None:
        """Schedule a broadcast. `is_wanted` is false if no node keeps a replica, or this node is not the leader."""
        if not is_wanted:
            self._told = self._machine.index
        elif self._timer is None:
            self._timer = self._loop.call_later(_TELL_S, self._tell_all)

    def close(self) -> None:
        """Cancel the scheduled broadcast."""
        if self._timer is not None:
            self._timer.cancel()

    def _tell_all(self) -> None:
        self._timer = None
        try:
            for each in news(self._machine, self._told):
                self._tell(each)
        except Compacted:
            pass  # the history has lost these changes, so each replica must fetch the keys
        self._told = self._machine.index


def copied(machine: Machine, lacks: CopyFor) -> Copied:
    """Return the next page of what a replica lacks: the changes since its revision, or else the entries.

    Entries are sent if the replica has no revision, is loading entries already, or is older than the history.
    """
    if lacks.revision and not lacks.start:
        try:
            changes = machine.history.since(lacks.revision + 1)
        except Compacted:
            pass
        else:
            revision, part = next(_parts(changes, _ANSWER_BYTES_MAX), (machine.index, ()))
            has_more = len(part) < len(changes)
            return Copied(revision if has_more else machine.index, part, has_more=has_more)
    rows = machine.get(Get("", prefix=True, start=lacks.start))
    size = 0
    for place, row in enumerate(rows):
        size += len(row.key) + len(row.value)
        if size > _ANSWER_BYTES_MAX and place:
            rows = rows[:place]
            break
    return Copied(machine.index, rows=rows, next=f"{rows[-1].key}\0" if rows else "")


def news(machine: Machine, since: int) -> Iterator[News]:
    """Yield the changes after revision `since`, in batches that fit into a broadcast.

    A revision that is too large for a broadcast is left out. The replicas notice the gap, and fetch it.

    Raises:
        Compacted: The history no longer reaches back to `since`.
    """
    for revision, part in _parts(machine.history.since(since + 1), _NEWS_BYTES_MAX):
        if sum(map(_size, part)) <= _NEWS_BYTES_MAX:
            yield News(since, revision, part)
        since = revision


def _parts(changes: Sequence[KeyChange], bytes_max: int) -> Iterator[tuple[int, tuple[KeyChange, ...]]]:
    """Split changes into batches of bounded size, never inside a revision. Yield each with its last revision."""
    part: list[KeyChange] = []
    size = 0
    for revision in _revisions(changes):
        more = sum(map(_size, revision))
        if part and size + more > bytes_max:
            yield part[-1].revision, tuple(part)
            part, size = [], 0
        part += revision
        size += more
    if part:
        yield part[-1].revision, tuple(part)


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
    return len(change.key) + (0 if change.now is None else len(change.now.value)) + 64
