"""The key-value benchmark: the latency of sequential writes and the rate of concurrent writes, beside etcd.

Both systems fsync to the same disk. Each has a client process that writes to the leader through one connection. They
take turns, so that other users of the disk slow both alike. Finally fdn's sequential writes are measured again, while
calls among the voters use half of the processor time.
"""

import contextlib
import dataclasses
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from fdn.bench import etcd
from fdn.bench.load import LoadPlan, LoadRun
from fdn.bench.plan import REPLY_TIMEOUT_S, rotated, start_members
from fdn.bench.round_statistics import median_of, ratio_to_etcd
from fdn.bench.worker import BenchProcess

__all__ = ("KvPlan", "measure_kv")

_ENDPOINT: Final = "tcp://127.0.0.1:0"
_ROUNDS: Final = 5
_STEP_S: Final = 0.7  # the duration of each step in the search for the call rate that causes half load


@dataclasses.dataclass(frozen=True, slots=True)
class KvPlan:
    """The options of one run of the key-value benchmark.

    Attributes:
        voters: The number of voters, one process each.
        size: Bytes of a value.
        in_flight: The number of concurrent writes in the measurement of the rate.
        duration_s: Seconds spent on each figure, summed over all rounds.
        folder: The parent of the temporary data directories. None means the system's temporary directory.
        say: Called with a progress message when a step begins.
    """

    voters: int = 3
    size: int = 100
    in_flight: int = 256
    duration_s: float = 5.0
    folder: Path | None = None
    say: Callable[[str], None] = lambda text: None


def measure_kv(plan: KvPlan) -> dict[str, Any]:
    """Start fdn and etcd, write to each in turn, and stop them.

    Returns:
        `p50_ms`, `p99_ms` and `writes_per_s`: the medians of the rounds, which are under `rounds`. The same figures for
        etcd are under `etcd`; if etcd is missing, that is None, and `skipped` has the reason. `p50_to_etcd` is the
        ratio of the two median latencies, or None without etcd. `at_half_load` has `p50_ms` and `p99_ms` of sequential
        writes while the voters make `calls_per_s` calls, which use the share `busy` of the processor time. It is None
        with one voter.
    """
    reason = etcd.skip_reason()
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="fdn-bench-", dir=plan.folder)))
        plan.say(f"{plan.voters} voters begin")
        per_member = [
            {"name": name, "seed": seed, "data_dir": str(folder / name)} for seed, name in enumerate(_names(plan))
        ]
        voters = start_members(stack, "load-member", per_member, voters=plan.voters)
        join = voters[0].ready["endpoint"]
        writer = stack.enter_context(BenchProcess("kv-writer", endpoint=_ENDPOINT, join=join, voters=plan.voters))
        writers = {"fdn": writer}
        if not reason:
            plan.say("etcd starts")
            (folder / "etcd").mkdir()
            port = stack.enter_context(etcd.cluster(folder / "etcd", plan.voters))
            writers["etcd"] = stack.enter_context(BenchProcess("etcd-writer", port=port))
        rounds: dict[str, list[dict[str, Any]]] = {name: [] for name in writers}
        for number in range(_ROUNDS):
            plan.say(f"round {number + 1} of {_ROUNDS}")
            for name, worker in rotated(writers.items(), number):
                rounds[name].append(_round(plan, worker))
        at_half_load = _at_half_load(plan, voters, writer) if plan.voters > 1 else None
    ours = _summary(rounds["fdn"])
    return {
        "voters": plan.voters,
        "size": plan.size,
        "in_flight": plan.in_flight,
        "fsync": True,
        **ours,
        "p50_to_etcd": ratio_to_etcd(rounds["fdn"], rounds.get("etcd", ())),
        "at_half_load": at_half_load,
        "etcd": _summary(rounds["etcd"]) if "etcd" in rounds else None,
        "skipped": {"etcd": reason} if reason else {},
    }


def _names(plan: KvPlan) -> list[str]:
    return [f"node-{number}" for number in range(1, plan.voters + 1)]


def _at_half_load(plan: KvPlan, voters: list[BenchProcess], writer: BenchProcess) -> dict[str, Any]:
    """Measure sequential writes while calls among the voters use half of the processor time."""
    plan.say("half of the processor time goes to calls")
    for voter in voters:
        voter.request("ready", REPLY_TIMEOUT_S, names=_names(plan))
    run, step_s = LoadRun(LoadPlan(nodes=plan.voters), voters), min(_STEP_S, plan.duration_s)
    rate = run.rate(run.capacity(run.closed_loop(step_s), step_s), step_s)
    one: dict[str, Any] = {}

    def write() -> None:
        one.update(writer.request("latency", REPLY_TIMEOUT_S, size=plan.size, seconds=plan.duration_s))

    calls = run.calls("quiet", rate, plan.duration_s, write)
    return {**_in_ms(one), "calls_per_s": round(calls["offered_per_s"]), "busy": round(calls["busy"], 3)}


def _in_ms(one: dict[str, Any]) -> dict[str, float]:
    return {"p50_ms": round(one["p50_us"] / 1000, 3), "p99_ms": round(one["p99_us"] / 1000, 3)}


def _round(plan: KvPlan, worker: BenchProcess) -> dict[str, Any]:
    seconds = plan.duration_s / _ROUNDS
    one = worker.request("latency", REPLY_TIMEOUT_S, size=plan.size, seconds=seconds)
    many = worker.request("many", REPLY_TIMEOUT_S, size=plan.size, seconds=seconds, in_flight=plan.in_flight)
    return {
        **_in_ms(one),
        "writes_per_s": round(many["writes"] / many["elapsed_s"]),
    }


def _summary(rounds: list[dict[str, Any]]) -> dict[str, Any]:
    return {
        "p50_ms": median_of(rounds, "p50_ms", 3),
        "p99_ms": median_of(rounds, "p99_ms", 3),
        "writes_per_s": median_of(rounds, "writes_per_s"),
        "rounds": rounds,
    }
