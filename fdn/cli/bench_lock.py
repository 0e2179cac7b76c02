"""`fdn bench lock`: benchmarks locks and barriers."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import click

from fdn.cli.bench_options import BenchReporter, bench_options, number, progress
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, duration
from fdn.cli.output import Column

__all__ = ("command",)

_DURATION_S_MAX: Final = 600.0


@examples("fdn bench lock", "fdn bench lock --contenders 10 --json")
@click.command("lock")
@bench_options
@click.option("--duration", type=duration, default="6s", show_default=True, help="Duration per rate, over all rounds.")
@click.option("--voters", type=click.IntRange(1, 7), default=3, show_default=True, help="Number of voters.")
@click.option(
    "--contenders",
    type=click.IntRange(2, 1000),
    default=50,
    show_default=True,
    help="Number of contenders for one lock.",
)
@click.option(
    "--ttl", type=duration, default="2s", show_default=True, help="Lease duration of the lock whose holder is killed."
)
def command(
    invocation: Invocation, /, duration: float, save: Path | None, voters: int, contenders: int, ttl: float
) -> int:
    """Measure locks and barriers in a temporary cluster with its log on disk.

    The benchmark measures an uncontended lock, then the hand-over time of a contended lock. fairness is the share of
    grants in request order. For barriers, it measures the time from the last arrival to the release. Then it kills a
    holder and times the next grant. If etcd is installed, its lock is measured too.
    """
    from fdn.bench.lock import LockPlan, measure_lock

    if not 0 < duration <= _DURATION_S_MAX:
        raise click.BadParameter(f"{duration:g} s: expected up to {_DURATION_S_MAX:g} s", param_hint="--duration")
    plan = LockPlan(voters=voters, contenders=contenders, ttl_s=ttl, duration_s=duration, say=progress())
    result = measure_lock(plan)
    return BenchReporter(save, None, 0.0).emit(invocation, result, lambda: _show(invocation, result))


def _show(invocation: Invocation, result: Mapping[str, Any]) -> None:
    rows = [
        *_lock_rows("", result),
        *(_lock_rows("etcd: ", result["etcd"]) if result["etcd"] else ()),
        *({"what": f"a barrier of {size}", **taken} for size, taken in result["barriers"].items()),
        {"what": f"after a death, ttl {result['ttl_s']:g} s", "p50_ms": result["after_death_s"] * 1000},
    ]
    keys = ("locks_per_s", "p50_ms", "p99_ms", "fairness", "p50_to_etcd")
    rows[0]["p50_to_etcd"] = result.get("p50_to_etcd")
    invocation.emit(rows, Column("what", " "), *(Column(key, show=number) for key in keys))


def _lock_rows(prefix: str, result: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the table rows for the uncontended and the contended lock of one system."""
    contended = result["contended"]
    return [
        {"what": f"{prefix}a lock, alone", **{key: result[key] for key in ("locks_per_s", "p50_ms", "p99_ms")}},
        {
            "what": f"{prefix}handed on among {contended['contenders']}",
            "locks_per_s": contended["locks_per_s"],
            "p50_ms": contended["hand_over_p50_ms"],
            "p99_ms": contended["hand_over_p99_ms"],
            "fairness": contended["fairness"],
        },
    ]
