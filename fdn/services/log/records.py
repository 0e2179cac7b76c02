"""The values that replicated logs store: events, batches, and each log's metadata record in consensus.

Besides events, a log has a key-value *state*. Batches carry changes to it, and a replica *folds* committed changes into
its stored state. Retention then removes old batches, and the *base* stands for them.
"""

from collections.abc import Mapping
from typing import Any, Final, Literal

import msgspec

__all__ = (
    "FOLDED",
    "AppDeclaration",
    "EventPage",
    "Incident",
    "LogBase",
    "LogBatch",
    "LogLeadership",
    "LogMetadata",
    "LogMetadataHistory",
    "NewEvent",
    "StoredEvent",
    "StreamPolicy",
    "WithdrawnSubject",
    "apply_changes",
    "events_of",
    "node_of",
)

FOLDED: Final = b"\x80"  # an empty map: the `changes` of a batch whose real changes exist only in the state


class NewEvent(msgspec.Struct, array_like=True, gc=False):
    """An event as its publisher sends it. `body` is the payload in MessagePack, and `meta` the envelope's meta."""

    subject: str
    body: msgspec.Raw
    meta: dict[int, Any] | None = None
    id: str = ""


class StoredEvent(msgspec.Struct, array_like=True, gc=False):
    """An event with its sequence number, the leader's wall time, and the id of the node that published it."""

    sequence: int
    time: float
    subject: str
    body: msgspec.Raw
    meta: dict[int, Any] | None
    id: str
    origin: str


class EventPage(msgspec.Struct):
    """The result of a read, with the sequence to read `next`, the `first` retained one and the `last` committed one."""

    events: list[StoredEvent]
    next: int
    first: int
    last: int


class LogBatch(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One entry of a log, and one row of the store.

    Attributes:
        index: The position in the log, from 1.
        epoch: The epoch of the leader that made the batch.
        last: The sequence number of the newest event in the log up to here.
        time: The leader's wall time. It never falls within a log.
        total_bytes: The size of all events in the log up to here.
        events: Encoded pairs of a publisher's node id and its events; empty without events.
        changes: An encoded map of changes to the stream's state, in which nil deletes a key; empty without changes.
    """

    index: int = 0
    epoch: int = 0
    last: int = 0
    time: float = 0.0
    total_bytes: int = 0
    events: bytes = b""
    changes: bytes = b""


class LogBase(msgspec.Struct, frozen=True):
    """What replaces removed batches: the header of the newest one, and the state as of the index `applied`."""

    header: LogBatch
    applied: int
    state: dict[str, bytes]


class Incident(msgspec.Struct, frozen=True):
    """A finding that a log has lost acknowledged writes, or may have.

    Attributes:
        kind: `diverged` if a replica has discarded another history; `rolled_back` if no majority of replicas was
            intact.
        after: The index up to which the replica's batches are not in question.
        text: A description of the loss, which the store fills in.
        is_exact: Whether the other history is known to lack every batch after the index `after`.
    """

    stream: str
    kind: Literal["diverged", "rolled_back"]
    epoch: int
    after: int
    text: str = ""
    is_exact: bool = False


class StreamPolicy(msgspec.Struct, frozen=True):
    """The stored form of `fdn.StreamSettings`."""

    subjects: tuple[str, ...] = ()
    copies: int = 0
    keep: float = 0.0
    events_max: int = 0
    bytes_max: int = 0
    dedup_window: float = 120.0

    def without_retention(self) -> "StreamPolicy":
        """Return this policy with every event kept."""
        return msgspec.structs.replace(self, keep=0.0, events_max=0, bytes_max=0)


class AppDeclaration(msgspec.Struct, frozen=True):
    """One app's declaration of a stream. `options` holds the name and the value of each stated option."""

    app: str
    subjects: tuple[str, ...] = ()
    options: tuple[tuple[str, int | float], ...] = ()


class WithdrawnSubject(msgspec.Struct, frozen=True):
    """A subject or pattern that a stream has stopped storing.

    Attributes:
        at: The cluster's time of the removal.
        node: The id of the node whose declaration has removed the subject; empty for an operator.
        generation: That node's boot generation.
    """

    subject: str
    at: float
    node: str = ""
    generation: int = 0


class LogLeadership(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One leadership, as a metadata record named it. `boot` is random, so no other history has the same values."""

    uid: str
    epoch: int
    boot: int
    sealed: int


class LogMetadataHistory(msgspec.Struct, array_like=True, frozen=True):
    """The lineage of a metadata record. The times are Unix milliseconds, and never fall within one history.

    Attributes:
        leaderships: The latest leaderships under the record's name, also of deleted logs, the oldest first.
        written_ms: The time of the last change.
        led_ms: The time of the last change that named a leader.
        declared_ms: The time of the last change by an operator or an app.
    """

    leaderships: tuple[LogLeadership, ...] = ()
    written_ms: int = 0
    led_ms: int = 0
    declared_ms: int = 0


class LogMetadata(msgspec.Struct, frozen=True, omit_defaults=True):
    """The metadata record of a stream or a partition: all that consensus holds of that log.

    A replica is named `NODE_ID/STORE_ID`, so an emptied disk is a new replica.

    Attributes:
        uid: Distinguishes the log from earlier logs with its name. Empty after deletion.
        version: Rises by one with each change of the record.
        epoch: Rises by one with each seal.
        leader: The leading replica; empty while the log is being sealed.
        boot: Identifies the leader's process. A restarted leader has lost unsynced batches, and must not continue its
            epoch.
        sealed: The index at which the previous epoch ended.
        copies: The replicas whose majority commits and seals.
        moving_to: The replicas that will replace `copies`; empty outside a repair.
        purged: The sequence number up to which an operator has removed the events.
        committed: The epoch and the index of a batch that was committed while a replica lacked it. A shorter log must
            not lead, because the replicas that held the batch may have been rolled back.
        heir: The replica that should lead next. Only partitions have one.
        restoring: Whether `fdn restore` is filling the log, which serves nobody meanwhile.
        gaps: The sequence numbers that restores have skipped, in rising order. A pair `(a, b)` covers `a + 1` to `b`.
        apps: The last declaration of each app that declares the stream, the oldest first.
        withdrawn: The latest subjects that were removed from a stream, the oldest first.
        history: Distinguishes this record from those of another history, whose version and epoch may be the same.
    """

    name: str
    uid: str = ""
    version: int = 0
    policy: StreamPolicy = StreamPolicy()
    epoch: int = 0
    leader: str = ""
    boot: int = 0
    sealed: int = 0
    copies: tuple[str, ...] = ()
    moving_to: tuple[str, ...] = ()
    purged: int = 0
    committed: tuple[int, int] = (0, 0)
    heir: str = ""
    restoring: bool = False
    gaps: tuple[tuple[int, int], ...] = ()
    apps: tuple[AppDeclaration, ...] = ()
    history: LogMetadataHistory = LogMetadataHistory()
    withdrawn: tuple[WithdrawnSubject, ...] = ()

    @property
    def all_replicas(self) -> tuple[str, ...]:
        """Every replica that stores batches, including those that are still being filled."""
        return tuple(dict.fromkeys(self.copies + self.moving_to))

    def count(self, after: int, last: int) -> int:
        """Return the number of events after one sequence number, up to another."""
        if not self.gaps:
            return last - after
        return last - after - sum(max(0, min(high, last) - max(low, after)) for low, high in self.gaps)

    def before(self, last: int, count: int) -> int:
        """Return the sequence number after which `count` events remain up to `last`, allowing for `gaps`."""
        after = last - count
        for low, high in reversed(self.gaps):
            if after < high <= last:
                after -= high - low
        return after

    def outside_gaps(self, sequence: int) -> int:
        """Return the first sequence number from `sequence` on that an event can have."""
        for low, high in self.gaps:
            if low < sequence <= high:
                sequence = high + 1
        return sequence

    def next_version(self, **fields: Any) -> "LogMetadata":
        """Return the next version of this record, with these fields replaced."""
        return msgspec.structs.replace(self, version=self.version + 1, **fields)


_decode_events = msgspec.msgpack.Decoder(list[tuple[str, list[NewEvent]]]).decode


def events_of(batch: LogBatch) -> list[StoredEvent]:
    """Return a batch's events in order."""
    groups = _decode_events(batch.events) if batch.events else []
    # A batch stores only its last sequence number, so count back to the one before its first event.
    sequence, time = batch.last - sum(len(events) for _, events in groups), batch.time
    return [
        StoredEvent(sequence := sequence + 1, time, event.subject, event.body, event.meta, event.id, origin)
        for origin, events in groups
        for event in events
    ]


def node_of(replica: str) -> str:
    """Return the id of the node that holds a replica."""
    return replica.partition("/")[0]


def apply_changes(state: dict[str, bytes], changes: Mapping[str, bytes | None]) -> None:
    """Change `state` in place. None deletes a key."""
    for key, value in changes.items():
        if value is None:
            state.pop(key, None)
        else:
            state[key] = value
