"""The catalog: one node's cache of the metadata records of all logs, and their updates through consensus.

A *declaration* is a create, update or delete by an operator or an app. Each one raises a cluster-wide *serial*, by
which a node knows whether its catalog is complete. A *proposal* is a replica's update of its own log's record, as in a
failover.

A record is replaced by a later record of the same history. Between two histories, only a linearizable read of consensus
decides: see `fdn.services.log.history`. Each update begins with such a read, so no node writes on top of a discarded
record.

A deleted log leaves a tombstone record. A missing key therefore deletes nothing.
"""

import asyncio
import logging
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import Final

import msgspec

from fdn.coordination.key_value.desired import DesiredRows, StoredRow
from fdn.errors import Denied, Error
from fdn.messages.subjects import Patterns
from fdn.services.log.history import descends, recorded, reinstated
from fdn.services.log.records import StreamRow
from fdn.values.entropy import wall_ms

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
        on_row: Called with the former metadata record and the newer one.
        on_serial: Called when `serial` has risen.
        prefix: The prefix of the records' keys.

    Attributes:
        rows: The metadata records by name, including those of deleted logs.
        serial: The number of declarations (create, update, delete) up to which `rows` is complete.
        held: The names of the logs of which this node has a replica.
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
        self.held: Container[str] = ()
        self._patterns: Patterns[str] = Patterns()
        self._subjects: dict[str, tuple[str, ...]] = {}  # by stream
        self._by_subject: dict[str, str] = {}
        self._proposals: dict[str, tuple[StreamRow, StreamRow]] = {}  # the current record, and the next one
        self._doubted: set[str] = set()  # the names whose records must be checked against consensus
        self._proposed = asyncio.Event()

    def __len__(self) -> int:
        return len(self._subjects)

    def __contains__(self, name: str) -> bool:
        return name in self._subjects

    def row(self, name: str) -> StreamRow:
        """Return a log's metadata record. An unknown log has an empty record."""
        return self.rows.get(name) or StreamRow(name)

    def stream_of(self, subject: str) -> str:
        """Return the name of the stream that stores `subject`, or an empty string."""
        name = self._by_subject.get(subject)
        if name is None:
            if len(self._by_subject) >= _SUBJECTS_MAX:
                self._by_subject.clear()
            rows = map(self.row, self._patterns.matching(subject))  # a restore can bring back an overlapping stream
            newest = max(rows, key=lambda it: (bool(it.uid), it.history.declared_ms), default=StreamRow(""))
            name = self._by_subject[subject] = newest.name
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

    def learn(self, rows: Iterable[StreamRow], serial: int = 0, *, is_stored: bool = False) -> None:
        """Adopt the records that succeed the known ones, and have those that contradict them checked against consensus.

        Args:
            rows: Metadata records of any age.
            serial: The serial up to which these records complete the catalog.
            is_stored: Whether the records come from consensus, and not from a member.
        """
        for row in rows:
            former = self.row(row.name)
            is_later = row.history.written_ms > former.history.written_ms
            # A wrong record costs no data on a node without a replica, and such a node may have no right to read
            # consensus.
            is_harmless = row.name not in self.held and (is_later or not row.history.written_ms)
            is_credible = is_stored or is_later or is_harmless or not former.history.written_ms
            is_behind = descends(row, former) is False
            is_foreign = is_behind and descends(former, row) is False
            if row.version > former.version and is_credible and not is_behind:
                self._adopt(row)
            elif row.version > former.version or is_later or is_foreign:
                self._doubt(row.name)
                if is_foreign and is_later and is_harmless:
                    self._adopt(row)
        if serial > self.serial:
            self.serial = serial
            self._on_serial()

    async def follow(self, revision: int) -> None:
        """Watch the changes after a revision, until consensus raises an error or has discarded a change."""
        await self._stored.watch(self._prefix, revision, self._take, prefix=True)

    async def declare(self, name: str, decide: Callable[[StreamRow], StreamRow]) -> None:
        """Replace a metadata record with the result of `decide`, by compare-and-swap.

        `decide` gets the current record, sees every earlier declaration, and may run several times.
        """
        await self.declare_each([name], decide)

    async def declare_each(self, names: Sequence[str], decide: Callable[[StreamRow], StreamRow]) -> None:
        """Replace several metadata records in one declaration."""
        while True:
            counter, *stored = await self._read_agreed(names, self._serial_key)
            formers = [self.row(name) for name in names]
            if self._serial_of(counter) > self.serial:
                await self.read_all()
                continue
            changed = [(row, new) for row in formers if (new := decide(row)) != row]
            rows = [recorded(row, new, wall_ms(), is_declaration=True) for row, new in changed]
            serial = self.serial + 1
            if not rows:
                return
            if await self._stored.replace(
                [counter, *stored], {**self._encoded(rows), self._serial_key: b"%d" % serial}
            ):
                self.learn(rows, serial, is_stored=True)
                return

    def propose(self, row: StreamRow) -> None:
        """Queue a replica's next version of a metadata record. The replica must propose again if that attempt fails."""
        former = self.row(row.name)
        if row.version == former.version + 1:
            self._proposals[row.name] = former, row
            self._proposed.set()

    async def propose_forever(self) -> None:
        """Store the proposals, several in one transaction: a dead node may have led thousands of streams.

        This task also checks the records in `_doubted` against consensus.
        """
        while await self._proposed.wait():
            self._proposed.clear()
            waiting, self._proposals = list(self._proposals.values()), {}
            try:
                for start in range(0, len(waiting), _PROPOSALS_MAX):
                    await self._store(waiting[start : start + _PROPOSALS_MAX])
                if names := sorted(self._doubted)[:_PROPOSALS_MAX]:
                    await self._read_agreed(names, timeout_s=_TIMEOUT_S)
            except Error as error:  # the replicas propose again
                _log.debug("consensus did not take a stream's row: %s", error)
                if isinstance(error, Denied):
                    self._doubted.clear()
                await asyncio.sleep(_RETRY_S)
            if self._doubted:
                self._proposed.set()

    async def _store(self, proposals: list[tuple[StreamRow, StreamRow]]) -> None:
        """Store each proposal whose former record is still the current one."""
        while proposals := [(former, row) for former, row in proposals if self._is_present(former)]:
            stored = await self._read_agreed([row.name for _, row in proposals], timeout_s=_TIMEOUT_S)
            if all(self._is_present(former) for former, _ in proposals):
                await self._replace(stored, [recorded(*it, wall_ms()) for it in proposals])

    async def _replace(self, stored: list[StoredRow], rows: list[StreamRow]) -> None:
        if await self._stored.replace(stored, self._encoded(rows), _TIMEOUT_S):
            self.learn(rows, is_stored=True)

    async def _read_agreed(self, names: Sequence[str], *keys: str, timeout_s: float | None = None) -> list[StoredRow]:
        """Reconcile the records of `names` with consensus. Return the stored entries of `keys`, and then of `names`."""
        while True:
            known = {name: self.row(name) for name in names}
            stored = await self._stored.read_each([*keys, *(self._prefix + name for name in names)], timeout_s)
            if missing := self._compare(known, stored):
                await self._replace(stored, missing)
            elif self._doubted.isdisjoint(names):
                return stored

    def _compare(self, known: Mapping[str, StreamRow], stored: list[StoredRow]) -> list[StreamRow]:
        """Reconcile the catalog with a read of consensus that began while this node had the records `known`.

        Returns:
            The records that must be written back, because consensus has been rolled back behind them.
        """
        found = {name: StreamRow(name) for name in known} | {row.name: row for row in self._rows_of(stored)}
        missing = []
        for name, row in found.items():
            self._doubted.discard(name)
            if self._is_present(row):
                continue
            # the record changed during the read, which may be the older of the two
            if not self._is_present(known.get(name) or StreamRow(name)):
                self.learn([row], is_stored=True)
                self._doubt(name)
            elif ahead := reinstated(row, self.row(name), wall_ms(), has_copy=name in self.held):
                missing.append(ahead)
                self._doubt(name)
            else:
                self._adopt(row)
        return missing

    def _is_present(self, row: StreamRow) -> bool:
        return row == self.row(row.name)

    def _adopt(self, row: StreamRow) -> None:
        former = self.row(row.name)
        self.rows[row.name] = row
        self._on_row(former, row)

    def _doubt(self, name: str) -> None:
        self._doubted.add(name)
        self._proposed.set()

    def _take(self, stored: StoredRow) -> None:
        self.learn(self._rows_of([stored]), self._serial_of(stored), is_stored=True)

    async def read_declarations(self) -> None:
        """Load all declarations that this node lacks. That takes one small read if none is new."""
        if self._serial_of(await self._stored.read(self._serial_key)) > self.serial:
            await self.read_all()

    async def read_all(self) -> int:
        """Load every metadata record, and return a revision from before the read."""
        known = dict(self.rows)
        counters, revision = await self._stored.read_prefix(self._serial_key)
        stored, _ = await self._stored.read_prefix(self._prefix)
        self._compare(known, stored)
        self.learn((), max(map(self._serial_of, counters), default=0))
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
