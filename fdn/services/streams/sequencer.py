"""A leader's ordering of events and state changes into batches, with deduplication. Pure: the caller supplies time.

The deduplication records are part of the replicated state, so they survive failover, retention and repair.
"""

import collections
import hashlib
from collections.abc import Mapping
from typing import Final

import msgspec

from fdn.services.log.messages import Submission
from fdn.services.log.records import EventBatch, NewEvent, apply_changes

__all__ = ("Sequencer",)

_PUBLISHER: Final = "fdn.p/"  # and a process: the index, the number and the duplicates of its last submission
_IDS: Final = "fdn.i/"  # and an index: the time and the digests of the batch's ids
_PUBLISHERS_MAX: Final = 4096  # a count and not an age, because a new leader's clock may be far ahead
_DIGEST_BYTES: Final = 16
_encode = msgspec.msgpack.Encoder().encode
_decode_publisher = msgspec.msgpack.Decoder(tuple[int, int, list[int]]).decode
_decode_ids = msgspec.msgpack.Decoder(tuple[float, list[bytes]]).decode


class Sequencer:
    """Gathers the next batch of one epoch.

    Attributes:
        tip: The header of the log's last batch.
        state: The replicated state, including the changes that are not in a batch yet.
        forgotten: The number of ids that `ids_max` has pushed out of the window.
    """

    def __init__(self, epoch: int, tip: EventBatch, state: dict[str, bytes], ids_max: int) -> None:
        self._epoch = epoch
        self.tip = tip
        self.state = state
        self.forgotten = 0
        self._ids_max = ids_max
        self._events: list[tuple[str, list[NewEvent]]] = []
        self._changes: dict[str, bytes | None] = {}
        self._new_ids: list[bytes] = []
        self._ids: set[bytes] = set()
        # Both orders have the oldest key first.
        self._id_keys: collections.OrderedDict[str, float] = collections.OrderedDict()
        for key in sorted(key for key in state if key.startswith(_IDS)):
            self._id_keys[key], digests = _decode_ids(state[key])
            self._ids.update(digests)
        seen = sorted((_decode_publisher(value)[0], key) for key, value in state.items() if key.startswith(_PUBLISHER))
        self._publishers = collections.OrderedDict.fromkeys(key for _, key in seen)

    def repeated(self, origin: str, submission: Submission) -> list[int] | None:
        """Return the earlier result of a submission that was taken or superseded; None for a new submission."""
        known = self.state.get(f"{_PUBLISHER}{origin}/{submission.boot}")
        if known is None:
            return None
        _, number, duplicates = _decode_publisher(known)
        return duplicates if submission.number <= number else None

    def submit(self, origin: str, submission: Submission, wall: float, window_s: float) -> list[int]:
        """Put new events into the next batch, and return the positions of those with a known id.

        The result holds once the next batch is committed.
        """
        if (earlier := self.repeated(origin, submission)) is not None:
            return earlier
        self._expire(wall, window_s)
        events, duplicates = [], []
        for position, event in enumerate(submission.events):
            if event.id:
                digest = hashlib.blake2b(event.id.encode(), digest_size=_DIGEST_BYTES).digest()
                if digest in self._ids:
                    duplicates.append(position)
                    continue
                self._ids.add(digest)
                self._new_ids.append(digest)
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

    def forget_ids(self) -> int:
        """Empty the deduplication window. Returns the sequence number of the last event that it covered."""
        self.write(dict.fromkeys(self._id_keys))
        self._id_keys.clear()
        self._ids, self._new_ids = set(), []
        return self.tip.last + sum(len(each) for _, each in self._events)

    def write(self, changes: Mapping[str, bytes | None]) -> None:
        """Put changes of the state into the next batch."""
        apply_changes(self.state, changes)
        self._changes.update(changes)

    def cut(self, wall: float) -> EventBatch:
        """Return the next batch, which may be empty."""
        tip = self.tip
        if self._new_ids:
            key = f"{_IDS}{tip.index + 1:016x}"
            self._id_keys[key] = wall
            self.write({key: _encode((wall, self._new_ids))})
        events = _encode(self._events) if self._events else b""
        changes = _encode(self._changes) if self._changes else b""
        last = tip.last + sum([len(each) for _, each in self._events])
        header = (tip.index + 1, self._epoch, last, max(wall, tip.time), tip.total_bytes + len(events))
        self.tip, self._events, self._changes, self._new_ids = EventBatch(*header), [], {}, []
        return EventBatch(*header, events, changes)

    def _expire(self, wall: float, window_s: float) -> None:
        while self._id_keys:
            key, time = next(iter(self._id_keys.items()))
            is_early = time > wall - window_s
            if is_early and len(self._ids) <= self._ids_max:
                break
            digests = _decode_ids(self.state[key])[1]
            self.forgotten += is_early * len(digests)
            self._ids.difference_update(digests)
            del self._id_keys[key]
            self.write({key: None})
