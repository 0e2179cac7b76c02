"""The dead letters of one durable group: the events that it has given up, until an operator retries or drops them.

An event becomes a letter after its last retry, or when it has crashed too many consumers. The letter holds the event,
so it outlasts the stream's retention. A retry *revives* the event: the letter stays stored until the event is handled,
and is not listed meanwhile. Each change becomes durable with the group's next save.
"""

import msgspec

from fdn.services.log.records import StoredEvent
from fdn.services.streams.consumers.durable_group import DurableGroup, UnackedEvent
from fdn.services.streams.consumers.event import order_key
from fdn.services.streams.consumers.group_store import GroupStore

__all__ = ("DeadLetter", "DeadLetters")


class DeadLetter(msgspec.Struct):
    """An event that a group has given up. `event` is None if a release before 0.7.0 has left it in the log only."""

    sequence: int
    subject: str
    at: float
    attempts: int
    consumer: str
    error: str
    traceback: str
    key: bytes
    size: int
    event: StoredEvent | None


class DeadLetters:
    """The letters of the group `name`, by sequence number.

    Attributes:
        is_full: Whether the last letter found no room under `consumers.dead_bytes_max`.
    """

    def __init__(self, name: str, group: DurableGroup, store: GroupStore) -> None:
        self.is_full = False
        self._name = name
        self._group = group
        self._store = store

    def sequences(self) -> list[int]:
        """Return the sequence numbers of the letters that are not being retried."""
        return sorted(it for it in self._store.letters(self._name) if it not in self._group.unacked)

    def get(self, sequence: int) -> DeadLetter:
        """Return a letter that exists."""
        return msgspec.msgpack.decode(self._store.letters(self._name)[sequence], type=DeadLetter)

    def add(self, letter: DeadLetter) -> bool:
        """Add a letter, and return whether it has found room. A revived event's letter always replaces its old one."""
        encoded = msgspec.msgpack.encode(letter)
        fits = len(encoded) <= self._store.dead_bytes_left or letter.sequence in self._store.letters(self._name)
        if fits:
            self._store.put_letter(self._name, letter.sequence, encoded)
        self.is_full = not fits
        return fits

    def without_payload(self, sequences: list[int], first: int) -> set[int]:
        """Return the letters that cannot be retried, because they lack their event and the log begins at `first`."""
        return {it for it in sequences if it < first and self.get(it).event is None}

    def revive(self, sequence: int) -> None:
        """Deliver a letter's event again, with fresh retries."""
        letter = self.get(sequence)
        key = letter.key if letter.event is None else order_key(letter.event, self._group.position.ordered_by)
        self._group.admit(UnackedEvent(sequence, key, letter.size, is_revived=True, attempts=letter.attempts))

    def drop(self, sequence: int) -> None:
        """Remove a letter."""
        self._store.put_letter(self._name, sequence, None)
