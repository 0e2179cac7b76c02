"""The failover benchmark: the time from the loss of the leader to a new leader, and the gap without answered writes.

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

from fdn.bench.figures import percentile
from fdn.bench.plan import ANSWER_S
from fdn.bench.worker import BenchProcess
from fdn.errors import Error
from fdn.hosting.processes.launcher import launch

__all__ = ("FAULTS", "FailoverPlan", "measure_failover")

FAULTS: Final = ("sigkill", "sigstop", "drop")
_LOOK_S: Final = 0.05
_LOST_S: Final = 30.0  # without a new leader for so long, there will be none
_AFTER_S: Final = 0.1  # answers seen after the new leader's first, so that a longer gap behind it is not missed
_SPIN: Final = "while True: pass"
_Figures = dict[str, list[float]]


@dataclasses.dataclass(frozen=True, slots=True)
class FailoverPlan:
    """One run.

    Attributes:
        trials: How often the leader is lost, for each number of voters and each fault.
        voters: How many vote; several are measured in turn.
        faults: Of `FAULTS`.
        load_s: How long the cluster is watched while all processors are busy; 0 leaves that out.
        say: Told what begins.
    """

    trials: int = 200
    voters: Sequence[int] = (3, 5)
    faults: Sequence[str] = FAULTS
    load_s: float = 60.0
    say: Callable[[str], None] = lambda text: None


def measure_failover(plan: FailoverPlan) -> dict[str, Any]:
    """Start a cluster for each number of voters, lose its leader, and end it.

    Returns:
        By number of voters: for each fault `new_leader_ms` (known by a majority), `first_commit_ms` and
        `client_gap_ms`, each with `p50`, `p99` and `max`; and `spurious_elections_per_hour` under full load.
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
            result[fault] = {name: _spread(values) for name, values in figures.items()}
        if plan.load_s:
            plan.say(f"{count} voters: all processors busy")
            result["spurious_elections_per_hour"] = cluster.elections_under_load(plan.load_s) * 3600 / plan.load_s
    return result


def _spread(values: list[float]) -> dict[str, float]:
    ordered = sorted(values)
    return {name: round(percentile(ordered, of), 1) for name, of in {"p50": 0.5, "p99": 0.99, "max": 1.0}.items()}


class _Cluster:
    """Voters, each a process that is started again when it was killed, and one that writes."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._stack = contextlib.ExitStack()
        self._folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="fdn-bench-")))
        self._voters: dict[int, BenchProcess] = {}
        self._chance = random.Random(count)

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
            voter.signal(signal.SIGCONT)  # one that is stopped could not end
            voter.close(at_once=True)
        self._stack.close()

    def lose_leader(self, fault: str) -> dict[str, float]:
        """One trial; seconds from the fault on. Everything is well again when it returns."""
        leader = self._writer.ask("settle", ANSWER_S)["leader"]
        number = next(each for each, voter in self._voters.items() if voter.ready["node"] == leader)
        lost = self._voters[number]
        time.sleep(self._chance.uniform(0.2, 0.3))  # anywhere between two heartbeats
        since = time.monotonic()
        if fault == "drop":
            lost.tell("shut", shut=True)
            since = time.monotonic()
        else:
            lost.signal(signal.SIGKILL if fault == "sigkill" else signal.SIGSTOP)
        others = [voter for each, voter in self._voters.items() if each != number]
        known_at = self._known_at(others, leader, since)
        time.sleep(_AFTER_S)
        gap = self._writer.ask("gap", ANSWER_S, since=since)
        while gap["ended_at"] is None or gap["ended_at"] < known_at - _AFTER_S:
            if time.monotonic() > since + _LOST_S:
                raise Error(f"nothing was written within {_LOST_S:g} s of a {fault}")
            time.sleep(_LOOK_S)
            gap = self._writer.ask("gap", ANSWER_S, since=since)
        if fault == "sigkill":
            lost.close(at_once=True)
            self._start(number)
        elif fault == "sigstop":
            lost.signal(signal.SIGCONT)
        else:
            lost.answer(ANSWER_S)
            lost.ask("shut", ANSWER_S, shut=False)
        return {
            "new_leader_ms": known_at - since,
            "first_commit_ms": gap["ended_at"] - since,
            "client_gap_ms": gap["gap_s"],
        }

    def elections_under_load(self, seconds: float) -> int:
        """How often the leader changed while every processor had more to do than it can."""
        self._writer.ask("settle", ANSWER_S)
        since = time.monotonic()
        with contextlib.ExitStack() as spinning:
            for _ in range(os.cpu_count() or 1):
                spinning.enter_context(launch([sys.executable, "-c", _SPIN]))
            time.sleep(seconds)
        terms = {
            term
            for voter in self._voters.values()
            for _, leader, term in voter.ask("changes", ANSWER_S, since=since)["changes"]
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
        """When a majority of all knew the same new leader."""
        while time.monotonic() < since + _LOST_S:
            told: dict[int, list[float]] = {}
            for voter in others:
                for at, leader, term in voter.ask("changes", ANSWER_S, since=since)["changes"]:
                    if leader and leader != former:
                        told.setdefault(term, []).append(at)
            for _, times in sorted(told.items(), reverse=True):
                if 2 * len(times) > self._count:
                    return sorted(times)[self._count // 2]
            time.sleep(_LOOK_S)
        raise Error(f"no leader was elected within {_LOST_S:g} s")
