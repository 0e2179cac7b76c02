"""A leader's ordering of events and state changes into batches, with deduplication. Pure: the caller supplies time.

There are two kinds of deduplication. A retried submission is recognised by its process and its number, and gets its
first result. An event with an `id` is dropped if its subject has had that id within the dedup window.

The deduplication records are part of the replicated state, so they survive failover, retention and repair.
"""

import collections
import hashlib
import zlib
from collections.abc import Mapping
from typing import Final

import msgspec

from fdn.services.log.messages import Submission
from fdn.services.log.records import LogBatch, NewEvent, apply_changes

__all__ = ("Sequencer",)

# key prefix, before a process; the value has the batch index, number and duplicates of its last submission
_PUBLISHER: Final = "fdn.p/"
# key prefix, before a batch index; the value has the time, the ids' digests, and their subjects' checksums
_IDS: Final = "fdn.i/"
_PUBLISHERS_MAX: Final = 4096  # a count and not an age, because a new leader's clock may be far ahead
_DIGEST_BYTES: Final = 16
_CHECKSUM_BYTES: Final = 4  # the size of a subject's checksum
# The prefix of the entry with the subjects' checksums. That entry is optional, and has an odd length, unlike a digest.
_SUBJECTS: Final = b"s"
_ANY_SUBJECT: Final = b""  # the checksum of an id whose record lacks that entry
_encode = msgspec.msgpack.Encoder().encode
_decode_publisher = msgspec.msgpack.Decoder(tuple[int, int, list[int]]).decode
_decode_ids = msgspec.msgpack.Decoder(tuple[float, list[bytes]]).decode


class Sequencer:
    """Collects the events and state changes for the next batch of one epoch.

    Attributes:
        tip: The header of the log's last batch.
        state: The replicated state, including the changes that are not in a batch yet.
        forgotten: The number of ids that `ids_max` has pushed out of the window.
    """

    def __init__(self, epoch: int, tip: LogBatch, state: dict[str, bytes], ids_max: int) -> None:
        self._epoch = epoch
        self.tip = tip
        self.state = state
        self.forgotten = 0
        self._ids_max = ids_max
        # the next batch's events, in groups with their publisher's node id
        self._events: list[tuple[str, list[NewEvent]]] = []
        self._changes: dict[str, bytes | None] = {}
        # like `_ids`, but only the ids of the next batch
        self._new_ids: dict[bytes, bytes] = {}
        self._ids: dict[bytes, bytes] = {}  # the checksum of each id's subject; empty if its record has none
        # Both ordered dicts have the oldest key first.
        self._id_keys: collections.OrderedDict[str, float] = collections.OrderedDict()
        for key in sorted(key for key in state if key.startswith(_IDS)):
            self._id_keys[key], digests = _read_ids(state[key])
            self._ids.update(digests)
        seen = sorted((_decode_publisher(value)[0], key) for key, value in state.items() if key.startswith(_PUBLISHER))
        self._publishers = collections.OrderedDict.fromkeys(key for _, key in seen)

    def earlier_result(self, origin: str, submission: Submission) -> list[int] | None:
        """Return the stored result if a submission is a retry or is superseded, or None if it is new."""
        known = self.state.get(f"{_PUBLISHER}{origin}/{submission.boot}")
        if known is None:
            return None
        _, number, duplicates = _decode_publisher(known)
        return duplicates if submission.number <= number else None

    def submit(self, origin: str, submission: Submission, wall: float, window_s: float) -> list[int]:
        """Put new events into the next batch, and return the positions of those with a known id.

        The result holds once the next batch is committed.
        """
        if (earlier := self.earlier_result(origin, submission)) is not None:
            return earlier
        self._expire(wall, window_s)
        events, duplicates = [], []
        for position, event in enumerate(submission.events):
            if event.id and not self._remember(event):
                duplicates.append(position)
                continue
            events.append(event)
        if events:
            self._events.append((origin, events))
        key = f"{_PUBLISHER}{origin}/{submission.boot}"
        self._publishers[key] = None
        self._publishers.move_to_end(key)
        self.write({key: _encode((self.tip.index + 1, submission.number, duplicates))})
        if len(self._publishers) > _PUBLISHERS_MAX:
            self.write({self._publishers.popitem(last=False)[0]: None})
        return duplicates

    def _remember(self, event: NewEvent) -> bool:
        """Add an event's id to the window. Return False if the event's subject has had that id.

        The id's own digest stands for its first subject. Each further subject gets a digest of the id and the subject.
        """
        subject = event.subject.encode()
        checksum = zlib.crc32(subject).to_bytes(_CHECKSUM_BYTES)
        first = hashlib.blake2b(event.id.encode(), digest_size=_DIGEST_BYTES).digest()
        further = hashlib.blake2b(subject, digest_size=_DIGEST_BYTES, salt=first).digest()
        if further in self._ids or self._ids.get(first) in (checksum, _ANY_SUBJECT):
            return False
        digest = further if first in self._ids else first
        self._ids[digest] = self._new_ids[digest] = checksum
        return True

    def forget_ids(self) -> int:
        """Empty the deduplication window. Returns the sequence number of the last event that it covered."""
        # The value None deletes each key.
        self.write(dict.fromkeys(self._id_keys))
        self._id_keys.clear()
        self._ids, self._new_ids = {}, {}
        return self.tip.last + sum(len(each) for _, each in self._events)

    def write(self, changes: Mapping[str, bytes | None]) -> None:
        """Put changes of the state into the next batch."""
        apply_changes(self.state, changes)
        self._changes.update(changes)

    def cut(self, wall: float) -> LogBatch:
        """Close and return the next batch, which may be empty."""
        tip = self.tip
        if self._new_ids:
            # The fixed width makes the keys sort by index.
            key = f"{_IDS}{tip.index + 1:016x}"
            self._id_keys[key] = wall
            subjects = _SUBJECTS + b"".join(self._new_ids.values())
            self.write({key: _encode((wall, [*self._new_ids, subjects]))})
        events = _encode(self._events) if self._events else b""
        changes = _encode(self._changes) if self._changes else b""
        last = tip.last + sum([len(each) for _, each in self._events])
        # The fields `index`, `epoch`, `last`, `time` and `total_bytes`.
        header = (tip.index + 1, self._epoch, last, max(wall, tip.time), tip.total_bytes + len(events))
        self.tip, self._events, self._changes, self._new_ids = LogBatch(*header), [], {}, {}
        return LogBatch(*header, events, changes)

    def _expire(self, wall: float, window_s: float) -> None:
        """Forget the ids of the oldest batches that have left the dedup window, or that exceed `ids_max`."""
        while self._id_keys:
            key, time = next(iter(self._id_keys.items()))
            is_in_window = time > wall - window_s
            if is_in_window and len(self._ids) <= self._ids_max:
                break
            digests = _read_ids(self.state[key])[1]
            self.forgotten += is_in_window * len(digests)
            for digest in digests:
                self._ids.pop(digest, None)
            del self._id_keys[key]
            self.write({key: None})


def _read_ids(record: bytes) -> tuple[float, dict[bytes, bytes]]:
    """Return the time of a batch, and the checksum of the subject of each of its ids."""
    time, digests = _decode_ids(record)
    subjects = digests.pop().removeprefix(_SUBJECTS) if len(digests[-1]) != _DIGEST_BYTES else b""
    return time, {it: subjects[at * _CHECKSUM_BYTES : (at + 1) * _CHECKSUM_BYTES] for at, it in enumerate(digests)}
