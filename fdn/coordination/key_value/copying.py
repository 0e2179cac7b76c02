"""The leader's feed of committed changes, for nodes that keep a local copy of the keys; see `keys_copy`."""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

import msgspec

from fdn.consensus.machine import Compacted, Get, KeyChange, Machine
from fdn.coordination.requests.messages import Copied, CopyFor, News

__all__ = ("NewsTeller", "copied", "news")

_ANSWER_BYTES_MAX: Final = 256 << 10  # unless one transaction, or one row, is longer
_NEWS_BYTES_MAX: Final = 48 << 10  # a broadcast takes 64 KiB
_TELL_S: Final = 0.1


class NewsTeller:
    """Sends committed changes in batches to the nodes that keep a copy. It runs on the leader.

    Args:
        tell: Sends a batch to all of these nodes.
    """

    def __init__(self, machine: Machine, loop: asyncio.AbstractEventLoop, tell: Callable[[News], None]) -> None:
        self._machine = machine
        self._loop = loop
        self._tell = tell
        self._told = machine.index
        self._timer: asyncio.TimerHandle | None = None

    def on_applied(self, is_wanted: bool) -> None:
        """Note a change of the state. `is_wanted` is false if no node keeps a copy, or this node does not lead."""
        if not is_wanted:
            self._told = self._machine.index
        elif self._timer is None:
            self._timer = self._loop.call_later(_TELL_S, self._tell_all)

    def close(self) -> None:
        """Tell nothing more."""
        if self._timer is not None:
            self._timer.cancel()

    def _tell_all(self) -> None:
        self._timer = None
        try:
            for each in news(self._machine, self._told):
                self._tell(each)
        except Compacted:
            pass  # so much was written that all have to ask for it
        self._told = self._machine.index


def copied(machine: Machine, lacks: CopyFor) -> Copied:
    """What a copy lacks, or the first part of it."""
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
    """Return the changes after a revision, in parts that can be broadcast. A change that is too long for a broadcast is
    left out, and the nodes that miss it ask for it.

    Raises:
        Compacted: It is not known any more.
    """
    for revision, part in _parts(machine.history.since(since + 1), _NEWS_BYTES_MAX):
        if sum(map(_size, part)) <= _NEWS_BYTES_MAX:
            yield News(since, revision, part)
        since = revision


def _parts(changes: Sequence[KeyChange], bytes_max: int) -> Iterator[tuple[int, tuple[KeyChange, ...]]]:
    """Split the changes into parts of bounded size, never inside a revision. Each part comes with its last revision."""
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
    """Group the changes by revision, without the previous rows."""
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
