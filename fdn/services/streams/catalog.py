"""The rows of all streams, as one node knows them, and their changes through consensus.

A row only gives way to a higher version, and a deleted stream leaves a row. A missing key therefore deletes nothing.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

import msgspec

from fdn.consensus.machine import ABSENT, Compare, Get, KeyValue, Operator, Property, Put
from fdn.errors import Error
from fdn.messages.subjects import Patterns
from fdn.services.streams.records import StreamRow, overlap

if TYPE_CHECKING:
    from fdn.coordination.kv import Kv

__all__ = ("PREFIX", "StreamCatalog")

_log = logging.getLogger(__name__)
PREFIX: Final = "fdn.streams/"
_SERIAL: Final = PREFIX + ".serial"
_SUBJECTS_MAX: Final = 4096  # cached look-ups
_PROPOSALS_MAX: Final = 32  # in one transaction
_TIMEOUT_S: Final = 3.0
_RETRY_S: Final = 0.2
_decode = msgspec.json.Decoder(StreamRow).decode


class StreamCatalog:
    """One node's catalog, on the user's loop.

    Args:
        kv: Returns the key-value store.
        on_row: Called with the former row and the newer one.
        on_serial: Called when `serial` has risen.

    Attributes:
        rows: The rows by name, including those of deleted streams.
        serial: The number of declarations (create, update, delete) up to which `rows` is complete.
    """

    def __init__(
        self, kv: Callable[[], "Kv"], on_row: Callable[[StreamRow, StreamRow], None], on_serial: Callable[[], None]
    ) -> None:
        self._kv = kv
        self._on_row = on_row
        self._on_serial = on_serial
        self.rows: dict[str, StreamRow] = {}
        self.serial = 0
        self._patterns: Patterns[str] = Patterns()
        self._subjects: dict[str, tuple[str, ...]] = {}  # by stream
        self._by_subject: dict[str, str] = {}
        self._proposals: dict[str, StreamRow] = {}
        self._proposed = asyncio.Event()

    def __len__(self) -> int:
        return len(self._subjects)

    def __contains__(self, name: str) -> bool:
        return name in self._subjects

    def row(self, name: str) -> StreamRow:
        """Return a stream's row. An unknown stream has an empty row."""
        return self.rows.get(name) or StreamRow(name)

    def stream_of(self, subject: str) -> str:
        """Return the name of the stream that stores `subject`, or an empty string."""
        name = self._by_subject.get(subject)
        if name is None:
            if len(self._by_subject) >= _SUBJECTS_MAX:
                self._by_subject.clear()
            names = self._patterns.matching(subject)
            name = self._by_subject[subject] = max(names, key=lambda it: bool(self.row(it).uid), default="")
        return name

    def subjects(self) -> list[str]:
        """Return the patterns of all streams."""
        return [pattern for patterns in self._subjects.values() for pattern in patterns]

    def overlapping(self, pattern: str) -> list[str]:
        """Return the names of the streams that can store subjects of `pattern`."""
        head = pattern.partition(".")[0]
        heads = ("",) if head in "*>" else (head, "*", ">")
        streams = self._subjects.items()
        return sorted({name for name, own in streams for it in own if it.startswith(heads) and overlap(pattern, it)})

    def route(self, name: str, subjects: tuple[str, ...]) -> bool:
        """Let a stream capture exactly these subjects on this node. Returns whether that is a change."""
        if subjects == self._subjects.get(name, ()):
            return False
        for pattern in self._subjects.pop(name, ()):
            self._patterns.discard(pattern, name)
        for pattern in subjects:
            self._patterns.add(pattern, name)
            self._subjects[name] = subjects
        self._by_subject.clear()
        return True

    def learn(self, rows: Iterable[StreamRow], serial: int = 0) -> None:
        """Take the rows that are newer than the known ones. `serial` says up to where they complete the catalog."""
        for row in rows:
            former = self.row(row.name)
            if row.version > former.version:
                self.rows[row.name] = row
                self._on_row(former, row)
        if serial > self.serial:
            self.serial = serial
            self._on_serial()

    async def follow(self) -> None:
        """Read all rows, then take their changes until consensus raises an error."""
        async with contextlib.aclosing(self._kv().watch(PREFIX, since=await self.read_all() + 1)) as changes:
            async for change in changes:
                if change.key == _SERIAL:
                    self.learn((), _serial_of(change.now))
                else:
                    self.learn(_rows_of([change.now]))

    async def declare(self, name: str, decide: Callable[[StreamRow], StreamRow]) -> None:
        """Replace a row with `decide(row)`. `decide` sees every earlier declaration, and may run several times."""
        while True:
            counter, stored = await self._get([_SERIAL, PREFIX + name])
            if _serial_of(counter) > self.serial:
                await self.read_all()
            self.learn(_rows_of([stored]))
            row, serial = decide(self.row(name)), self.serial + 1
            if row == self.row(name):
                return
            unchanged = [_unchanged(_SERIAL, counter), _unchanged(PREFIX + name, stored)]
            if (await self._kv().txn(unchanged, [_put(row), Put(_SERIAL, b"%d" % serial)])).succeeded:
                self.learn([row], serial)
                return

    def propose(self, row: StreamRow) -> None:
        """Try once to store a copy's next version of a row."""
        self._proposals[row.name] = row
        self._proposed.set()

    async def propose_forever(self) -> None:
        """Store the proposals, several in one transaction: a dead node may have led thousands of streams."""
        while await self._proposed.wait():
            self._proposed.clear()
            waiting, self._proposals = list(self._proposals.values()), {}
            try:
                for start in range(0, len(waiting), _PROPOSALS_MAX):
                    await self._store(waiting[start : start + _PROPOSALS_MAX])
            except Error as error:  # the copies propose again
                _log.debug("consensus did not take a stream's row: %s", error)
                await asyncio.sleep(_RETRY_S)

    async def _store(self, rows: list[StreamRow]) -> None:
        while rows := [row for row in rows if self._is_next(row)]:
            stored = await self._get([PREFIX + row.name for row in rows], _TIMEOUT_S)
            self.learn(_rows_of(stored))
            if all(map(self._is_next, rows)):
                unchanged = [_unchanged(PREFIX + row.name, it) for row, it in zip(rows, stored, strict=True)]
                if (await self._kv().txn(unchanged, [_put(row) for row in rows], timeout=_TIMEOUT_S)).succeeded:
                    self.learn(rows)

    def _is_next(self, row: StreamRow) -> bool:
        return row.version == self.row(row.name).version + 1

    async def _get(self, keys: list[str], timeout_s: float | None = None) -> list[KeyValue | None]:
        if len(keys) <= 2:  # a transaction would enter the log
            return [await self._kv().get(key, timeout=timeout_s) for key in keys]
        result = await self._kv().txn(then=[Get(key) for key in keys], timeout=timeout_s)
        return [rows[0] if rows else None for rows in result.rows]

    async def read_all(self) -> int:
        """Learn every row, and return a revision from before the reading."""
        before = await self._kv().txn(then=[Get(_SERIAL)], timeout=_TIMEOUT_S)
        self.learn(_rows_of(await self._kv().list(PREFIX)), _serial_of(next(iter(before.rows[0]), None)))
        return before.revision


def _rows_of(stored: Iterable[KeyValue | None]) -> list[StreamRow]:
    rows = []
    for each in stored:
        if each is not None and each.key != _SERIAL:
            try:
                row = _decode(each.value)
                if PREFIX + row.name != each.key:
                    raise ValueError(f"it names the stream {row.name!r}")
                rows.append(row)
            except ValueError as error:
                _log.warning("the key %s is ignored, because it is not a stream's row: %s", each.key, error)
    return rows


def _serial_of(stored: KeyValue | None) -> int:
    return int(stored.value) if stored is not None and stored.value.isdigit() and len(stored.value) < 18 else 0


def _unchanged(key: str, stored: KeyValue | None) -> Compare:
    return Compare(key, Property.MODIFIED, Operator.EQUAL, ABSENT if stored is None else stored.modified)


def _put(row: StreamRow) -> Put:
    return Put(PREFIX + row.name, msgspec.json.encode(row))
