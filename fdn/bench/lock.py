"""The lock benchmark: the rate, fairness and hand-over time of locks and barriers, with the log on disk.

If etcd is installed, its lock is measured too. Both systems keep their data on the same disk and take turns, so that
other users of the disk slow both alike. Each gets its requests through one connection.
"""

import contextlib
import dataclasses
import signal
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from fdn.bench import etcd
from fdn.bench.plan import REPLY_TIMEOUT_S, announced_rounds, start_members
from fdn.bench.round_statistics import median_of, ratio_to_etcd
from fdn.bench.worker import BenchProcess

__all__ = ("LockPlan", "measure_lock")

_ROUNDS: Final = 3
_BARRIER_PASSES: Final = 10  # barrier passes of each size in each round
_ENQUEUE_WAIT_S: Final = 0.2  # time for the waiter to join the lock's queue


@dataclasses.dataclass(frozen=True, slots=True)
class LockPlan:
    """The options of one run of the lock benchmark.

    Attributes:
        voters: The number of voters, one process each.
        contenders: The number of tasks that compete for one lock.
        parties: The barrier sizes to measure.
        ttl_s: The lease of the lock whose holder is killed.
        duration_s: Seconds spent on each rate, summed over all rounds.
        folder: The parent of the temporary data directories. None means the system's temporary directory.
        say: Called with a progress message when a step begins.
    """

    voters: int = 3
    contenders: int = 50
    parties: tuple[int, ...] = (5, 50)
    ttl_s: float = 2.0
    duration_s: float = 6.0
    folder: Path | None = None
    say: Callable[[str], None] = lambda text: None


def measure_lock(plan: LockPlan) -> dict[str, Any]:
    """Start the voters and one non-voting member, and measure that member's locks and barriers.

    Returns:
        `locks_per_s`, `p50_ms` and `p99_ms` of one task that acquires and releases an uncontended lock. `contended` has
        the rate of many tasks, their `hand_over` times, and `fairness`, the share of grants in request order.
        `barriers` has the time from the last arrival until all parties proceed. `after_death_s` runs from SIGKILL of
        the holder to the next grant: the holder's `ttl_s` plus the time to notice. `etcd` has etcd's uncontended and
        contended figures; without etcd it is None, and `skipped` has the reason. `p50_to_etcd` is the ratio of the
        uncontended latencies, or None without etcd.
    """
    reason = etcd.skip_reason()
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="fdn-bench-", dir=plan.folder)))
        plan.say(f"{plan.voters} voters begin")
        per_member = [{"data_dir": str(folder / f"n{number}")} for number in range(plan.voters)]
        join = start_members(stack, "kv-voter", per_member, voters=plan.voters)[0].ready["endpoint"]
        member = stack.enter_context(BenchProcess("lock-member", join=join, voters=plan.voters))
        etcd_locker = None
        if not reason:
            plan.say("etcd starts")
            (folder / "etcd").mkdir()
            port = stack.enter_context(etcd.cluster(folder / "etcd", plan.voters))
            etcd_locker = stack.enter_context(BenchProcess("etcd-locker", port=port))
        rounds, theirs = list[dict[str, Any]](), list[dict[str, Any]]()
        for _ in announced_rounds(_ROUNDS, plan.say):
            rounds.append(_locks(plan, member) | {"barriers": _barriers(plan, member)})
            if etcd_locker is not None:
                theirs.append(_locks(plan, etcd_locker))
        plan.say("a holder is killed")
        after_death_s = _after_death(plan, member, join)
    return {
        "voters": plan.voters,
        "fsync": True,
        **_summary(plan, rounds),
        "p50_to_etcd": ratio_to_etcd(rounds, theirs),
        "barriers": {
            str(size): {
                key: median_of([it["barriers"][str(size)] for it in rounds], key, 3) for key in ("p50_ms", "p99_ms")
            }
            for size in plan.parties
        },
        "ttl_s": plan.ttl_s,
        "after_death_s": after_death_s,
        "rounds": rounds,
        "etcd": _summary(plan, theirs) | {"rounds": theirs} if theirs else None,
        "skipped": {"etcd": reason} if reason else {},
    }


def _summary(plan: LockPlan, rounds: list[dict[str, Any]]) -> dict[str, Any]:
    return {
        **{key: median_of(rounds, key, 3) for key in ("locks_per_s", "p50_ms", "p99_ms")},
        "contended": {
            "contenders": plan.contenders,
            **{key: median_of([it["contended"] for it in rounds], key, 3) for key in rounds[0]["contended"]},
        },
    }


def _barriers(plan: LockPlan, member: BenchProcess) -> dict[str, Any]:
    return {
        str(size): _in_ms(member.request("meet", REPLY_TIMEOUT_S, times=_BARRIER_PASSES, parties=size))
        for size in plan.parties
    }


def _locks(plan: LockPlan, worker: BenchProcess) -> dict[str, Any]:
    seconds = plan.duration_s / _ROUNDS
    alone = worker.request("alone", REPLY_TIMEOUT_S, seconds=seconds)
    many = worker.request("contended", REPLY_TIMEOUT_S, seconds=seconds, contenders=plan.contenders)
    return {
        "locks_per_s": alone["locks"] / seconds,
        **_in_ms(alone),
        "contended": {
            "locks_per_s": many["locks"] / many["elapsed_s"],
            "fairness": many["fairness"],
            **{f"hand_over_{key}": value for key, value in _in_ms(many).items()},
        },
    }


def _after_death(plan: LockPlan, member: BenchProcess, join: str) -> float:
    """Kill a lock's holder while `member` waits for the lock, and return the seconds until the grant."""
    with BenchProcess("lock-holder", join=join, ttl=plan.ttl_s) as holder:
        member.send("inherit")
        time.sleep(_ENQUEUE_WAIT_S)
        killed_at = time.monotonic()
        holder.signal(signal.SIGKILL)
        got_at: float = member.read_reply(REPLY_TIMEOUT_S)["got_at"]
    return round(got_at - killed_at, 3)


def _in_ms(taken: dict[str, Any]) -> dict[str, float]:
    return {"p50_ms": taken["p50_us"] / 1000, "p99_ms": taken["p99_us"] / 1000}
