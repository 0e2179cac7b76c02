"""The record of a program's work, and the oracle of `sim readers`. It uses nothing of fdn."""

import collections
import contextlib
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final

from tools.sim.readers.plan import TRIES, Plan

__all__ = ("KINDS", "Ledger")

KINDS: Final = ("lost", "given_up_early", "out_of_order", "overlap", "repeated", "hang", "error")
_MISSES_MAX: Final = 4 * TRIES  # more than the reader and the successor may use together


class Ledger:
    """What the readers have done with each event. Any thread may write to it.

    Attributes:
        finished: The events whose work has finished at least once.
        misses: By event, the deliveries that have ended without its work.
        repeated: The events that the successor has finished although they were finished.
        is_ordered: Whether the manual promises this program the order of each key.
        faults: The first reason for each of the `KINDS`.
        story: A line for each step.
    """

    def __init__(self, plan: Plan, clock: Callable[[], float]) -> None:
        self._plan = plan
        self._clock = clock
        self._began_at = self._noted_at = clock()
        self._lock = threading.RLock()
        self._running: list[tuple[str, int]] = []
        self.finished: set[int] = set()
        self.misses: collections.Counter[int] = collections.Counter()
        self.repeated: set[int] = set()
        self.deliveries = 0
        self.is_ordered = False
        self.faults: dict[str, str] = {}
        self.story: list[str] = []

    def note(self, text: str) -> None:
        """Add a line to the story."""
        self._noted_at = self._clock()
        self.story.append(f"{self._noted_at - self._began_at:7.3f} {text}")

    def idle_s(self) -> float:
        """Return the time since the story's last line."""
        return self._clock() - self._noted_at

    def fault(self, kind: str, reason: str) -> None:
        """Record a fault."""
        self.note(f"FAULT {kind}: {reason}")
        self.faults.setdefault(kind, reason)

    def miss(self, actor: str, numbers: Sequence[int], cause: str) -> None:
        """Record a delivery that has ended without its work."""
        with self._lock:
            self.misses.update(numbers)
            self.note(f"{actor} misses {numbers}: {cause}")

    @contextlib.contextmanager
    def working(self, actor: str, numbers: Sequence[int]) -> Iterator[None]:
        """Record the work of the reader or the successor. It has finished if the block ends without an exception."""
        keys = self._plan.keys
        with self._lock:
            self.deliveries += len(numbers)
            self.note(f"{actor} begins {numbers}")
            # A closed or dead reader may still work beside its successor.
            for other in [number for it, number in self._running if it == actor and self.is_ordered]:
                if keys[other] in [keys[it] for it in numbers]:
                    self.fault("overlap", f"{numbers} began during event {other} of its key")
            self._running += [(actor, it) for it in numbers]
        try:
            yield
        except BaseException as error:
            self.miss(actor, numbers, type(error).__name__)
            raise
        else:
            self._finish(actor, numbers)
        finally:
            with self._lock:
                for number in numbers:
                    self._running.remove((actor, number))

    def unfinished(self) -> list[int]:
        """Return the events whose work has never finished."""
        return [it for it in range(len(self._plan.keys)) if it not in self.finished]

    def endless(self) -> list[int]:
        """Return the events that have come far more often than their tries allow."""
        return [it for it in self.unfinished() if self.misses[it] > _MISSES_MAX]

    def may_give_up(self, number: int) -> bool:
        """Return whether an event has used its tries. An ending may cost a job a try that its reader never saw."""
        unseen = self._plan.source == "jobs" and self._plan.ending != "finish"
        return self.misses[number] + unseen >= TRIES

    def judge(self, given_up: Collection[int]) -> None:
        """Judge each unfinished event, given the events that fdn has reported as failed for good."""
        for number in self.unfinished():
            misses = self.misses[number]
            if number in self.endless():
                self.fault("hang", f"event {number} came {misses} times")
            elif number not in given_up:
                self.fault("lost", f"event {number} never came again after {misses} unfinished deliveries")
            elif not self.may_give_up(number):
                self.fault("given_up_early", f"event {number} was given up after {misses} unfinished deliveries")

    def _finish(self, actor: str, numbers: Sequence[int]) -> None:
        keys = self._plan.keys
        with self._lock:
            self.note(f"{actor} finishes {numbers}")
            for number in numbers:
                if actor == "successor" and number in self.finished:
                    self.repeated.add(number)
                self.finished.add(number)
                for earlier in self.unfinished() if self.is_ordered else ():
                    if earlier < number and keys[earlier] == keys[number] and not self.may_give_up(earlier):
                        self.fault("out_of_order", f"event {number} finished before event {earlier} of its key")
