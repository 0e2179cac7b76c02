"""A sender's table of the reports from one node. Pure. `fdn.values.progress` describes a report."""

import math
from collections.abc import Iterable
from typing import Any, Final

from fdn.messages.subject_matching import PatternTrie, is_pattern
from fdn.values.progress import NO_REPORT, Hop, Report, shortest

__all__ = ("Reports",)

_VALID_S: Final = 2.5  # a node repeats its reports each second
_KEPT_S: Final = 10.0  # longer than a default timeout, which runs from the last progress


class Reports:
    """The reports from one node on one channel.

    Args:
        are_patterns: Whether receivers are named by subject patterns, and not by exact targets.
    """

    def __init__(self, *, are_patterns: bool) -> None:
        self._are_patterns = are_patterns
        self._patterns: PatternTrie[str] = PatternTrie()
        self._reports: dict[str, Report] = {}
        self._progress_at: dict[str, float] = {}
        self._taken_at: dict[str, float] = {}  # the last progress without `only_runs`
        self._heard_at = -math.inf

    def put(self, notice: Any, now: float) -> None:
        """Replace all reports by those in the plain values of a notice. Ignore an unreadable notice."""
        try:
            self._reports = {str(receiver): _read(*fields[:4]) for receiver, fields in notice.items()}
        except AttributeError, LookupError, OverflowError, TypeError, ValueError:
            return
        self._heard_at = now
        self._progress_at = {receiver: at for receiver, at in self._progress_at.items() if now < at + _KEPT_S}
        self._progress_at |= {receiver: now for receiver, it in self._reports.items() if it.makes_progress}
        self._taken_at = {receiver: at for receiver, at in self._taken_at.items() if now < at + _KEPT_S}
        self._taken_at |= {name: now for name, it in self._reports.items() if it.makes_progress and not it.only_runs}
        self._patterns = PatternTrie()
        for pattern in filter(is_pattern, self._reports | self._progress_at) if self._are_patterns else ():
            self._patterns.add(pattern, pattern)

    def is_obsolete(self, now: float) -> bool:
        """Return whether the last notice is too old to affect any sender."""
        return now >= self._heard_at + _KEPT_S

    def of(self, receiver: str, now: float) -> Report:
        return self._reports.get(receiver, NO_REPORT) if now < self._heard_at + _VALID_S else NO_REPORT

    def receivers_of(self, target: str) -> list[str]:
        """Return the names under which the node may report the receivers of a target."""
        return self._patterns.matching(target) or [target]

    def progress_at(self, receivers: Iterable[str], *, counts_runs: bool = True) -> float:
        """Return the last time at which one of the receivers was reported to make progress."""
        times = self._progress_at if counts_runs else self._taken_at
        return max(times.get(receiver, -math.inf) for receiver in receivers)

    def take_reserve(self, receiver: str) -> bool:
        """Use one message of a receiver's reserve. Return False if none is left."""
        report = self._reports.get(receiver, NO_REPORT)
        if report.reserve > 0:
            self._reports[receiver] = report._replace(reserve=report.reserve - 1)
        return report.reserve > 0


def _read(makes_progress: Any, paths: Any, reserve: Any, only_runs: Any = False) -> Report:
    hops = (tuple(Hop(str(name), int(level)) for name, level in path) for path in paths)
    return Report(makes_progress is True, shortest(hops), int(reserve), only_runs=only_runs is True)
