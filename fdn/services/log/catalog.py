"""The catalog: one node's cache of the metadata records of all logs, and their updates through consensus.

A *declaration* is a create, update or delete by an operator or an app. Each one raises a cluster-wide *serial*, by
which a node knows whether its catalog is complete. A *proposal* is a replica's update of its own log's record, as in a
failover.

A record is replaced by a later record of the same history. Between two histories, only a linearizable read of consensus
decides: see `fdn.services.log.forks`. Each update begins with such a read, so no node writes on top of a discarded
record.

A deleted log leaves a tombstone record. A missing key therefore deletes nothing.
"""

import asyncio
import logging
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import Final

import msgspec

from fdn.coordination.key_value.metadata_store import MetadataStore, StoredEntry
from fdn.errors import Denied, Error
from fdn.messages.subject_matching import PatternTrie
from fdn.services.log.forks import descends, with_history, write_back_record
from fdn.services.log.records import LogMetadata
from fdn.values.entropy import wall_ms

__all__ = ("PREFIX", "LogCatalog")

_log = logging.getLogger(__name__)
PREFIX: Final = "fdn.streams/"
_SUBJECTS_MAX: Final = 4096  # cached look-ups
_PROPOSALS_MAX: Final = 32  # in one transaction
_TIMEOUT_S: Final = 3.0
_RETRY_S: Final = 0.2
_decode = msgspec.json.Decoder(LogMetadata).decode


class LogCatalog:
    """One node's catalog, on the user's loop.

    Args:
        store: The key-value store.
        on_metadata: Called with the former metadata record and the newer one.
        on_serial: Called when `serial` has risen.
        prefix: The prefix of the records' keys.

    Attributes:
        records: The metadata records by name, including those of deleted logs.
        serial: The number of declarations (create, update, delete) up to which `records` is complete.
        replica_names: The names of the logs of which this node has a replica.
    """

    def __init__(
        self,
        store: MetadataStore,
        on_metadata: Callable[[LogMetadata, LogMetadata], None],
        on_serial: Callable[[], None],
        prefix: str = PREFIX,
    ) -> None:
        self._prefix, self._serial_key = prefix, prefix + ".serial"
        self._stored = store
        self._on_metadata = on_metadata
        self._on_serial = on_serial
        self.records: dict[str, LogMetadata] = {}
        self.serial = 0
        self.replica_names: Container[str] = ()
        self._patterns: PatternTrie[str] = PatternTrie()
        # The patterns that this node routes to each stream.
        self._subjects: dict[str, tuple[str, ...]] = {}
        # the cache of `stream_of`
        self._by_subject: dict[str, str] = {}
        self._proposals: dict[str, tuple[LogMetadata, LogMetadata]] = {}  # the current record, and the next one
        self._unverified: set[str] = set()  # the names whose records must be checked against consensus
        self._proposed = asyncio.Event()

    def __len__(self) -> int:
        return len(self._subjects)

    def __contains__(self, name: str) -> bool:
        return name in self._subjects

    def metadata(self, name: str) -> LogMetadata:
        """Return a log's metadata record. An unknown log has an empty record."""
        return self.records.get(name) or LogMetadata(name)

    def stream_of(self, subject: str) -> str:
        """Return the name of the stream that stores `subject`, or an empty string."""
        name = self._by_subject.get(subject)
        if name is None:
            if len(self._by_subject) >= _SUBJECTS_MAX:
                self._by_subject.clear()
            # a restore can bring back an overlapping stream
            records = map(self.metadata, self._patterns.matching(subject))
            newest = max(records, key=lambda it: (bool(it.uid), it.history.declared_ms), default=LogMetadata(""))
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

    def learn(self, records: Iterable[LogMetadata], serial: int = 0, *, is_stored: bool = False) -> None:
        """Adopt the records that succeed the known ones, and have those that contradict them checked against consensus.

        After a restore, a member may pass on a high version from a discarded history, so the version alone decides
        nothing:

        - A higher version is adopted if it is credible, unless its history provably lacks the known record's last
          leadership.
        - Any other record is checked against consensus if it has a higher version, was written later, or is forked. Two
          records are *forked* if each lacks the other's last leadership.
        - A node without a replica adopts a forked record that was written later, without waiting for that check.
        - All remaining records are old, and are ignored.

        Args:
            records: Metadata records of any age.
            serial: The serial up to which these records complete the catalog.
            is_stored: Whether the records come from consensus, and not from a member.
        """
        for record in records:
            former = self.metadata(record.name)
            is_later = record.history.written_ms > former.history.written_ms
            # A wrong record costs no data on a node without a replica, and such a node may have no right to read
            # consensus.
            is_harmless = record.name not in self.replica_names and (is_later or not record.history.written_ms)
            # A higher version is adopted at once only if it is credible. A record without a history has no
            # `written_ms`.
            is_credible = is_stored or is_later or is_harmless or not former.history.written_ms
            # `descends` returns None if the records prove nothing, hence `is False`.
            is_behind = descends(record, former) is False
            is_forked = is_behind and descends(former, record) is False
            if record.version > former.version and is_credible and not is_behind:
                self._adopt(record)
            elif record.version > former.version or is_later or is_forked:
                self._verify_later(record.name)
                if is_forked and is_later and is_harmless:
                    self._adopt(record)
        if serial > self.serial:
            self.serial = serial
            self._on_serial()

    async def follow(self, revision: int) -> None:
        """Watch the changes after a revision, until consensus raises an error or has discarded a change."""
        await self._stored.watch(self._prefix, revision, self._on_watch_event, prefix=True)

    async def declare(self, name: str, decide: Callable[[LogMetadata], LogMetadata]) -> None:
        """Replace a metadata record with the result of `decide`, by compare-and-swap.

        `decide` gets the current record, sees every earlier declaration, and may run several times.
        """
        await self.declare_each([name], decide)

    async def declare_each(self, names: Sequence[str], decide: Callable[[LogMetadata], LogMetadata]) -> None:
        """Replace several metadata records in one declaration."""
        while True:
            counter, *stored = await self._read_reconciled(names, self._serial_key)
            formers = [self.metadata(name) for name in names]
            if self._serial_of(counter) > self.serial:
                await self.read_all()
                continue
            changed = [(record, new) for record in formers if (new := decide(record)) != record]
            records = [with_history(record, new, wall_ms(), is_declaration=True) for record, new in changed]
            serial = self.serial + 1
            if not records:
                return
            if await self._stored.replace(
                [counter, *stored], {**self._encoded(records), self._serial_key: b"%d" % serial}
            ):
                self.learn(records, serial, is_stored=True)
                return

    def propose(self, record: LogMetadata) -> None:
        """Queue a replica's next version of a metadata record. The replica must propose again if that attempt fails."""
        former = self.metadata(record.name)
        if record.version == former.version + 1:
            self._proposals[record.name] = former, record
            self._proposed.set()

    async def propose_forever(self) -> None:
        """Store the proposals, several in one transaction: a dead node may have led thousands of streams.

        This task also checks the records in `_unverified` against consensus.
        """
        # `wait` always returns True, so this runs until it is cancelled.
        while await self._proposed.wait():
            self._proposed.clear()
            waiting, self._proposals = list(self._proposals.values()), {}
            try:
                for start in range(0, len(waiting), _PROPOSALS_MAX):
                    await self._store(waiting[start : start + _PROPOSALS_MAX])
                if names := sorted(self._unverified)[:_PROPOSALS_MAX]:
                    await self._read_reconciled(names, timeout_s=_TIMEOUT_S)
            except Error as error:  # the replicas propose again
                _log.debug("consensus did not take a stream's row: %s", error)
                if isinstance(error, Denied):
                    self._unverified.clear()
                await asyncio.sleep(_RETRY_S)
            if self._unverified:
                self._proposed.set()

    async def _store(self, proposals: list[tuple[LogMetadata, LogMetadata]]) -> None:
        """Store each proposal whose former record is still the current one."""
        # A stored proposal changes the current record, and so drops out of this list.
        while proposals := [(former, record) for former, record in proposals if self._is_current(former)]:
            stored = await self._read_reconciled([record.name for _, record in proposals], timeout_s=_TIMEOUT_S)
            if all(self._is_current(former) for former, _ in proposals):
                await self._replace(stored, [with_history(*it, wall_ms()) for it in proposals])

    async def _replace(self, stored: list[StoredEntry], records: list[LogMetadata]) -> None:
        if await self._stored.replace(stored, self._encoded(records), _TIMEOUT_S):
            self.learn(records, is_stored=True)

    async def _read_reconciled(
        self, names: Sequence[str], *keys: str, timeout_s: float | None = None
    ) -> list[StoredEntry]:
        """Reconcile the records of `names` with consensus. Return the stored entries of `keys`, and then of `names`."""
        while True:
            known = {name: self.metadata(name) for name in names}
            stored = await self._stored.read_each([*keys, *(self._prefix + name for name in names)], timeout_s)
            if missing := self._reconcile(known, stored):
                await self._replace(stored, missing)
            elif self._unverified.isdisjoint(names):
                return stored

    def _reconcile(self, known: Mapping[str, LogMetadata], stored: list[StoredEntry]) -> list[LogMetadata]:
        """Reconcile the catalog with a read of consensus that began while this node had the records `known`.

        Returns:
            The records that must be written back, because consensus has been rolled back behind them.
        """
        found = {name: LogMetadata(name) for name in known} | {
            record.name: record for record in self._decode_records(stored)
        }
        missing = []
        for name, record in found.items():
            self._unverified.discard(name)
            if self._is_current(record):
                continue
            # the record changed during the read, which may be the older of the two
            if not self._is_current(known.get(name) or LogMetadata(name)):
                self.learn([record], is_stored=True)
                self._verify_later(name)
            elif ahead := write_back_record(
                record, self.metadata(name), wall_ms(), has_replica=name in self.replica_names
            ):
                missing.append(ahead)
                self._verify_later(name)
            else:
                self._adopt(record)
        return missing

    def _is_current(self, record: LogMetadata) -> bool:
        return record == self.metadata(record.name)

    def _adopt(self, record: LogMetadata) -> None:
        former = self.metadata(record.name)
        self.records[record.name] = record
        self._on_metadata(former, record)

    def _verify_later(self, name: str) -> None:
        self._unverified.add(name)
        self._proposed.set()

    def _on_watch_event(self, stored: StoredEntry) -> None:
        self.learn(self._decode_records([stored]), self._serial_of(stored), is_stored=True)

    async def read_declarations(self) -> None:
        """Load all declarations that this node lacks. That takes one small read if none is new."""
        if self._serial_of(await self._stored.read(self._serial_key)) > self.serial:
            await self.read_all()

    async def read_all(self) -> int:
        """Load every metadata record, and return a revision from before the read."""
        known = dict(self.records)
        # The serial is read before the records, so the records are complete up to it.
        counters, revision = await self._stored.read_prefix(self._serial_key)
        stored, _ = await self._stored.read_prefix(self._prefix)
        self._reconcile(known, stored)
        self.learn((), max(map(self._serial_of, counters), default=0))
        return revision

    def _decode_records(self, stored: Iterable[StoredEntry]) -> list[LogMetadata]:
        records = []
        for each in stored:
            if each.value is not None and each.key != self._serial_key:
                try:
                    record = _decode(each.value)
                    if self._prefix + record.name != each.key:
                        raise ValueError(f"it names the stream {record.name!r}")
                    records.append(record)
                except ValueError as error:
                    _log.warning("the key %s is ignored, because it is not a stream's row: %s", each.key, error)
        return records

    def _serial_of(self, stored: StoredEntry) -> int:
        """Return the serial that an entry holds; 0 for another key or a malformed value."""
        value = stored.value or b""
        return int(value) if stored.key == self._serial_key and value.isdigit() and len(value) < 18 else 0

    def _encoded(self, records: Iterable[LogMetadata]) -> dict[str, bytes]:
        return {self._prefix + record.name: msgspec.json.encode(record) for record in records}
