"""The rows of all streams, as one node knows them, and their changes through consensus.

A row only gives way to a higher version, and a deleted stream leaves a row. A missing key therefore deletes nothing.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import msgspec

from fdn.coordination.key_value.desired import DesiredRows, StoredRow
from fdn.errors import Error
from fdn.messages.subjects import Patterns
from fdn.services.log.records import StreamRow

__all__ = ("PREFIX", "StreamCatalog")

_log = logging.getLogger("fdn.services.streams.catalog")
PREFIX: Final = "fdn.streams/"
_SUBJECTS_MAX: Final = 4096  # cached look-ups
_PROPOSALS_MAX: Final = 32  # in one transaction
_TIMEOUT_S: Final = 3.0
_RETRY_S: Final = 0.2
_decode = msgspec.json.Decoder(StreamRow).decode


class StreamCatalog:
    """One node's catalog, on the user's loop.

    Args:
        store: The key-value store.
        on_row: Called with the former row and the newer one.
        on_serial: Called when `serial` has risen.
        prefix: The start of the rows' keys.

    Attributes:
        rows: The rows by name, including those of deleted streams.
        serial: The number of declarations (create, update, delete) up to which `rows` is complete.
    """

    def __init__(
        self,
        store: DesiredRows,
        on_row: Callable[[StreamRow, StreamRow], None],
        on_serial: Callable[[], None],
        prefix: str = PREFIX,
    ) -> None:
        self._prefix, self._serial_key = prefix, prefix + ".serial"
        self._stored = store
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
        return sorted(set(self._patterns.overlapping(pattern)))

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
        """Read all rows, then take their changes until consensus raises an error or has discarded a change."""
        await self._stored.watch(self._prefix, await self.read_all(), self._take, prefix=True)

    async def declare(self, name: str, decide: Callable[[StreamRow], StreamRow]) -> None:
        """Replace a row with `decide(row)`. `decide` sees every earlier declaration, and may run several times."""
        await self.declare_each([name], decide)

    async def declare_each(self, names: Sequence[str], decide: Callable[[StreamRow], StreamRow]) -> None:
        """Replace several rows in one declaration."""
        while True:
            counter, *stored = await self._stored.read_each(
                [self._serial_key, *(self._prefix + name for name in names)]
            )
            if self._serial_of(counter) > self.serial:
                await self.read_all()
            self.learn(self._rows_of(stored))
            rows, serial = [new for row in map(self.row, names) if (new := decide(row)) != row], self.serial + 1
            if not rows:
                return
            if await self._stored.replace(
                [counter, *stored], {**self._encoded(rows), self._serial_key: b"%d" % serial}
            ):
                self.learn(rows, serial)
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
            stored = await self._stored.read_each([self._prefix + row.name for row in rows], _TIMEOUT_S)
            self.learn(self._rows_of(stored))
            if all(map(self._is_next, rows)) and await self._stored.replace(stored, self._encoded(rows), _TIMEOUT_S):
                self.learn(rows)

    def _is_next(self, row: StreamRow) -> bool:
        return row.version == self.row(row.name).version + 1

    def _take(self, stored: StoredRow) -> None:
        self.learn(self._rows_of([stored]), self._serial_of(stored))

    async def read_declarations(self) -> None:
        """Learn every declaration. That takes one small read if none is new."""
        if self._serial_of(await self._stored.read(self._serial_key)) > self.serial:
            await self.read_all()

    async def read_all(self) -> int:
        """Learn every row, and return a revision from before the reading."""
        counters, revision = await self._stored.read_prefix(self._serial_key)
        stored, _ = await self._stored.read_prefix(self._prefix)
        self.learn(self._rows_of(stored), max(map(self._serial_of, counters), default=0))
        return revision

    def _rows_of(self, stored: Iterable[StoredRow]) -> list[StreamRow]:
        rows = []
        for each in stored:
            if each.value is not None and each.key != self._serial_key:
                try:
                    row = _decode(each.value)
                    if self._prefix + row.name != each.key:
                        raise ValueError(f"it names the stream {row.name!r}")
                    rows.append(row)
                except ValueError as error:
                    _log.warning("the key %s is ignored, because it is not a stream's row: %s", each.key, error)
        return rows

    def _serial_of(self, stored: StoredRow) -> int:
        value = stored.value or b""
        return int(value) if stored.key == self._serial_key and value.isdigit() and len(value) < 18 else 0

    def _encoded(self, rows: Iterable[StreamRow]) -> dict[str, bytes]:
        return {self._prefix + row.name: msgspec.json.encode(row) for row in rows}
