"""The discrete-event scheduler, clock and randomness of one simulated run.

Every event is an entry in one heap, ordered by time and then by insertion. There is no thread, event loop or real
clock. Each purpose has its own random generator, derived from the seed and the purpose's name. So enabling one fault
does not change the random choices of another, and a seed gives the same run whatever `PYTHONHASHSEED` is.

Events are traced as notes. All notes are hashed into `digest`, which identifies the run, and the latest are kept for a
failure's report.
"""

import collections
import hashlib
import heapq
import random
from collections.abc import Callable
from typing import Any, Final

__all__ = ("STARTS_AT", "Note", "World")

STARTS_AT: Final = 1000.0  # not 0, which too many programs mistake for "never"
_NOTES_PER_HASH: Final = 512  # hashing in batches costs a third of hashing each note at once

Note = tuple[float, str, tuple[Any, ...]]  # when, what, its facts


class World:
    """One run.

    Args:
        seed: The random seed.
        notes_max: How many of the last notes are kept; older ones are only in the digest.

    Attributes:
        now: True time, seconds.
        event_count: The number of events so far.
        is_noted: Whether notes are taken: a large cluster takes millions.
    """

    def __init__(self, seed: int, notes_max: int = 200) -> None:
        self.seed = seed
        self.now = STARTS_AT
        self.event_count = 0
        self.is_noted = True
        self._queue: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._order = 0
        self._rngs: dict[str, random.Random] = {}
        self._checks: list[Callable[[], object]] = []
        self._notes: collections.deque[Note] = collections.deque(maxlen=notes_max)
        self._unhashed: list[Note] = []
        self._hash = hashlib.blake2b(digest_size=16)

    @property
    def elapsed_s(self) -> float:
        """Virtual seconds since the start."""
        return self.now - STARTS_AT

    def rng(self, purpose: str) -> random.Random:
        """Return the random generator for a purpose: the same object on each call."""
        rng = self._rngs.get(purpose)
        if rng is None:
            # Seeded with text, which Python digests with SHA-512 and not with `hash`.
            rng = self._rngs[purpose] = random.Random(f"{self.seed}/{purpose}")
        return rng

    def at(self, when: float, act: Callable[..., object], *arguments: Any) -> None:
        """Schedule an action at this time. Actions of the same time run in the order of scheduling.

        Raises:
            ValueError: The time has passed.
        """
        if when < self.now:
            raise ValueError(f"{act!r} was to happen at {when}, and it is {self.now}; nothing happens in the past")
        self._order += 1
        heapq.heappush(self._queue, (when, self._order, act, arguments))

    def after(self, delay_s: float, act: Callable[..., object], *arguments: Any) -> None:
        """Schedule an action this many seconds from now."""
        if delay_s < 0.0:
            raise ValueError(f"{act!r} was to happen {-delay_s} s ago; nothing happens in the past")
        self._order += 1
        heapq.heappush(self._queue, (self.now + delay_s, self._order, act, arguments))

    def run(self, seconds: float, until: Callable[[], object] | None = None) -> float | None:
        """Advance virtual time, and run the events that fall due.

        Args:
            seconds: The maximum time to advance.
            until: Checked after every event; a true result ends the run.

        Returns:
            The seconds that passed before `until` was true; None if it never was, or there was none.
        """
        started, end = self.now, self.now + seconds
        queue, checks = self._queue, self._checks
        if until is not None and until():
            return 0.0
        pop = heapq.heappop
        while queue and queue[0][0] <= end:
            self.now, _, act, arguments = pop(queue)
            self.event_count += 1
            act(*arguments)
            if checks:
                for check in checks:
                    check()
            if until is not None and until():
                return self.now - started
        self.now = end
        return None

    def always(self, check: Callable[[], object]) -> None:
        """Register an invariant check that runs after every event, and raises on a violation."""
        self._checks.append(check)

    def note(self, what: str, *facts: Any) -> None:
        """Add an event to the trace.

        Args:
            what: The kind of event, in a word or two.
            facts: Strings, numbers, or values with a `repr` that is the same in every process: no sets, no addresses.
        """
        if not self.is_noted:
            return
        note = (self.now, what, facts)
        self._notes.append(note)
        self._unhashed.append(note)
        if len(self._unhashed) >= _NOTES_PER_HASH:
            self._hash_notes()

    def notes(self) -> list[Note]:
        """The last notes, oldest first."""
        return list(self._notes)

    def digest(self) -> str:
        """Return a hash of all notes so far, which is equal for equal runs."""
        self._hash_notes()
        return self._hash.copy().hexdigest()

    def _hash_notes(self) -> None:
        for note in self._unhashed:  # one at a time: the digest must not depend on when it was asked for
            self._hash.update(repr(note).encode())
        self._unhashed.clear()
