"""The failover benchmark: the time from the loss of the leader to a new leader, and the gap in acknowledged writes.

The leader is killed (SIGKILL: its connections close), frozen (SIGSTOP: they stay open), or silently partitioned. All
trials use the default settings.
"""

import contextlib
import dataclasses
import os
import random
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from fdn.bench.plan import REPLY_TIMEOUT_S
from fdn.bench.round_statistics import percentile
from fdn.bench.worker import BenchProcess
from fdn.errors import Error
from fdn.hosting.processes.launcher import launch

__all__ = ("FAULTS", "FailoverPlan", "measure_failover")

FAULTS: Final = ("sigkill", "sigstop", "drop")
_POLL_S: Final = 0.05
_FAILOVER_TIMEOUT_S: Final = 30.0  # a trial fails if no leader is elected, or no write succeeds, within this time
_OBSERVE_AFTER_S: Final = 0.1  # keep watching this long after the election, so that a later, longer gap is not missed
_SPIN: Final = "while True: pass"
_Figures = dict[str, list[float]]


@dataclasses.dataclass(frozen=True, slots=True)
class FailoverPlan:
    """The options of one run of the failover benchmark.

    Attributes:
        trials: The number of leader losses for each number of voters and each fault.
        voters: The numbers of voters to measure, one cluster after the other.
        faults: The faults to inject, out of `FAULTS`.
        load_s: How long spurious elections are counted while all processors are busy; 0 skips this step.
        say: Called with a progress message when a step begins.
    """

    trials: int = 200
    voters: Sequence[int] = (3, 5)
    faults: Sequence[str] = FAULTS
    load_s: float = 60.0
    say: Callable[[str], None] = lambda text: None


def measure_failover(plan: FailoverPlan) -> dict[str, Any]:
    """For each number of voters, start a cluster, fail its leader repeatedly, and stop the cluster.

    Returns:
        The figures by number of voters. Each fault has `new_leader_ms` (until a majority knows the new leader),
        `first_commit_ms` and `client_gap_ms`, each with `p50`, `p99` and `max`. `spurious_elections_per_hour` is
        measured under full processor load.
    """
    return {"trials": plan.trials, **{f"{count}_voters": _measure(plan, count) for count in plan.voters}}


def _measure(plan: FailoverPlan, count: int) -> dict[str, Any]:
    with _Cluster(count) as cluster:
        result: dict[str, Any] = {}
        for fault in plan.faults:
            plan.say(f"{count} voters: {fault}")
            figures: _Figures = {"new_leader_ms": [], "first_commit_ms": [], "client_gap_ms": []}
            for _ in range(plan.trials):
                for name, value in cluster.lose_leader(fault).items():
                    figures[name].append(value * 1000)
            result[fault] = {name: _percentiles(values) for name, values in figures.items()}
        if plan.load_s:
            plan.say(f"{count} voters: all processors busy")
            result["spurious_elections_per_hour"] = cluster.elections_under_load(plan.load_s) * 3600 / plan.load_s
    return result


def _percentiles(values: list[float]) -> dict[str, float]:
    ordered = sorted(values)
    return {name: round(percentile(ordered, of), 1) for name, of in {"p50": 0.5, "p99": 0.99, "max": 1.0}.items()}


class _Cluster:
    """The processes of one cluster: the voters, which are restarted after a kill, and one writer."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._stack = contextlib.ExitStack()
        self._folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="fdn-bench-")))
        self._voters: dict[int, BenchProcess] = {}
        self._rng = random.Random(count)

    def __enter__(self) -> "_Cluster":
        try:
            for number in range(self._count):
                self._start(number)
            join = self._voters[0].ready["endpoint"]
            writer = BenchProcess("failover-writer", endpoint="tcp://127.0.0.1:0", join=join, voters=self._count)
            self._writer = self._stack.enter_context(writer)
        except BaseException:
            self.__exit__(*sys.exc_info())
            raise
        return self

    def __exit__(self, *exception: Any) -> None:
        for voter in self._voters.values():
            voter.signal(signal.SIGCONT)  # a stopped process could not exit
            voter.close(at_once=True)
        self._stack.close()

    def lose_leader(self, fault: str) -> dict[str, float]:
        """Run one trial: inject `fault` at the leader, measure, and undo the fault.

        The returned values are in seconds, although their keys end in `_ms`: the caller converts them.
        """
        leader = self._writer.request("settle", REPLY_TIMEOUT_S)["leader"]
        number = next(each for each, voter in self._voters.items() if voter.ready["node"] == leader)
        lost = self._voters[number]
        time.sleep(self._rng.uniform(0.2, 0.3))  # a random moment between two heartbeats
        since = time.monotonic()
        if fault == "drop":
            # The worker's command `shut` makes it drop its traffic, while its connections stay open.
            lost.send("shut", shut=True)
            since = time.monotonic()
        else:
            lost.signal(signal.SIGKILL if fault == "sigkill" else signal.SIGSTOP)
        others = [voter for each, voter in self._voters.items() if each != number]
        known_at = self._known_at(others, leader, since)
        time.sleep(_OBSERVE_AFTER_S)
        gap = self._writer.request("gap", REPLY_TIMEOUT_S, since=since)
        # Poll until the writer reports a gap that has ended, at most `_OBSERVE_AFTER_S` before a majority knew the
        # leader.
        while gap["ended_at"] is None or gap["ended_at"] < known_at - _OBSERVE_AFTER_S:
            if time.monotonic() > since + _FAILOVER_TIMEOUT_S:
                raise Error(f"nothing was written within {_FAILOVER_TIMEOUT_S:g} s of a {fault}")
            time.sleep(_POLL_S)
            gap = self._writer.request("gap", REPLY_TIMEOUT_S, since=since)
        if fault == "sigkill":
            lost.close(at_once=True)
            self._start(number)
        elif fault == "sigstop":
            lost.signal(signal.SIGCONT)
        else:
            # This is the reply to the `shut` that was sent above.
            lost.read_reply(REPLY_TIMEOUT_S)
            lost.request("shut", REPLY_TIMEOUT_S, shut=False)
        return {
            "new_leader_ms": known_at - since,
            "first_commit_ms": gap["ended_at"] - since,
            "client_gap_ms": gap["gap_s"],
        }

    def elections_under_load(self, seconds: float) -> int:
        """Overload every processor for `seconds`, and return the number of leader changes meanwhile."""
        self._writer.request("settle", REPLY_TIMEOUT_S)
        since = time.monotonic()
        with contextlib.ExitStack() as spinning:
            for _ in range(os.cpu_count() or 1):
                spinning.enter_context(launch([sys.executable, "-c", _SPIN]))
            time.sleep(seconds)
        # Each term in which a voter has learned of a leader counts as one change.
        terms = {
            term
            for voter in self._voters.values()
            for _, leader, term in voter.request("changes", REPLY_TIMEOUT_S, since=since)["changes"]
            if leader
        }
        return len(terms)

    def _start(self, number: int) -> None:
        join = next((it.ready["endpoint"] for each, it in self._voters.items() if each != number), "")
        data_dir = str(self._folder / f"n{number}")
        self._voters[number] = BenchProcess(
            "failover-voter", endpoint="tcp://127.0.0.1:0", join=join, voters=self._count, data_dir=data_dir
        )

    def _known_at(self, others: Sequence[BenchProcess], former: str, since: float) -> float:
        """Return the time at which a majority of all voters knew the leader of one new term."""
        while time.monotonic() < since + _FAILOVER_TIMEOUT_S:
            learned_at: dict[int, list[float]] = {}
            for voter in others:
                for at, leader, term in voter.request("changes", REPLY_TIMEOUT_S, since=since)["changes"]:
                    if leader and leader != former:
                        learned_at.setdefault(term, []).append(at)
            for _, times in sorted(learned_at.items(), reverse=True):
                if 2 * len(times) > self._count:
                    # The time of the voter that completed the majority.
                    return sorted(times)[self._count // 2]
            time.sleep(_POLL_S)
        raise Error(f"no leader was elected within {_FAILOVER_TIMEOUT_S:g} s")
