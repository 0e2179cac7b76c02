"""Selection of the releases that `rollback` may try to revert, and of those it leaves to an operator. Pure.

An experiment has lasting effects: while it runs, an application may write to its earlier database, or apply its earlier
block list. Text, lists and maps often name such a place or policy, so only failed calls justify an experiment on them.
A replaced secret may have leaked, so nothing justifies an experiment on it.

A release is never reverted in part, because its values belong together, like a host and its port or a user and its
password.
"""

import itertools
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from fdn.services.config.model import StoredRelease, path_of
from fdn.services.config.release_history import ReleaseHistory
from fdn.services.healing.experiment import CallGauge, slow_limit_s
from fdn.services.healing.requests import NodeFindings
from fdn.warnings.problems import Problem

__all__ = ("RecentReleases", "ReleaseSuspects")


class ReleaseSuspects(NamedTuple):
    """The releases that may have caused some regressions, newest first.

    Attributes:
        problems: The regressions whose service or callers read a changed path. If there is none, all regressions.
        gauges: The calls of those services, to be measured.
    """

    releases: list[StoredRelease]
    problems: Sequence[Problem]
    gauges: list[CallGauge]


class RecentReleases(NamedTuple):
    """The releases near some regressions, newest first, and each member's findings on who reads their paths."""

    history: ReleaseHistory
    releases: Sequence[StoredRelease]
    findings: Mapping[str, NodeFindings]

    def to_try(self, regressions: Sequence[Problem]) -> ReleaseSuspects:
        """Return the suspects for one experiment that covers all of `regressions`.

        If any regression is slowness, only releases that change nothing but numbers, durations and flags qualify.
        """
        if any(it.kind == "service_slow" for it in regressions):
            return self._suspects([it for it in self.releases if self.history.changes_only_numbers(it)], regressions)
        return self._suspects([it for it in self.releases if not self.history.changes_secret(it)], regressions)

    def experiments(self, regressions: Sequence[Problem]) -> list[ReleaseSuspects]:
        """Return the suspects of each experiment. Errors get their own if slowness would exclude a suspect."""
        errors = [it for it in regressions if it.kind != "service_slow"]
        of_all = self.to_try(regressions)
        of_errors = self.to_try(errors)
        is_wider = of_errors.gauges and any(it not in of_all.releases for it in of_errors.releases)
        if is_wider:
            of_slowness = self.to_try([it for it in regressions if it not in errors])
            return [it for it in (of_errors, of_slowness) if it.releases]
        return [of_all] if of_all.releases else []

    def proposals(self, regressions: Sequence[Problem]) -> list[ReleaseSuspects]:
        """Return each release that an affected service reads, but that no experiment may revert."""
        tried = {release.number for it in self.experiments(regressions) if it.gauges for release in it.releases}
        held = (it for it in self.releases if it.number not in tried and not self.history.changes_only_numbers(it))
        return [found for it in held if (found := self._suspects([it], regressions)).gauges]

    def _suspects(self, releases: Sequence[StoredRelease], regressions: Sequence[Problem]) -> ReleaseSuspects:
        """Return the `releases` that the affected services or their callers read; if none, all that can be reverted."""
        numbers = {it.number for it in releases}
        # The values that would change if these releases were reverted.
        changes = self.history.values_without(numbers)
        paths = {path_of(key) for key in changes}
        gauges, read = [], set[str]()
        for direction, problem in itertools.product(("in", "out"), regressions):
            reads = {}
            for node, it in self.findings.items():
                readers = it.callers.get(problem.service, ()) if direction == "out" else [problem.service]
                reads[node] = {path for reader in readers for path in it.reads.get(reader, ())} & paths
            if nodes := tuple(node for node in reads if reads[node]):
                gauges.append(CallGauge(problem.service, (direction,), nodes, slow_limit_s(problem.numbers)))
                read.update(*reads.values())

        # A release matters if reverting only the others would give a relevant path a different value.
        def matters(release: StoredRelease) -> bool:
            others = self.history.values_without(numbers - {release.number}).items()
            return any(path_of(key) in (read or paths) and (key, it) not in others for key, it in changes.items())

        blamed = [it for it in regressions if any(gauge.service == it.service for gauge in gauges)]
        return ReleaseSuspects([it for it in releases if matters(it)], blamed or regressions, gauges)
