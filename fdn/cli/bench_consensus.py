"""`fdn bench kv` and `failover`: the write speed of consensus, and the time to elect a new leader."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from fdn.cli.bench_options import BenchReporter, bench_options, check_duration, disk_option, number, progress, size
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, duration
from fdn.cli.output import Column, note

__all__ = ("COMMANDS",)

_FAULTS = ("sigkill", "sigstop", "drop")


@examples("fdn bench kv", "fdn bench kv --voters 5 --json")
@click.command("kv")
@bench_options
@click.option(
    "--voters", type=click.IntRange(1, 9), default=3, show_default=True, help="Number of nodes, one process each."
)
@click.option("--size", type=size, default="100", show_default=True, help="Bytes of a value.")
@click.option("--in-flight", type=click.IntRange(1, 4096), default=256, show_default=True, help="Writes at once.")
@click.option(
    "--duration", type=duration, default="5s", show_default=True, help="Duration per figure, over all rounds."
)
@disk_option
def _kv(invocation: Invocation, /, save: Path | None, duration: float, **load: Any) -> int:
    """Write to the key-value store: one at a time for the latency, many at once for the rate.

    A write is acknowledged once a majority has it on disk. If etcd is installed, an etcd cluster of equal size is
    measured on the same disk. The last run repeats the sequential writes while calls between the voters use 50% of the
    CPU.
    """
    from fdn.bench.kv import KvPlan, measure_kv

    check_duration(duration)
    result = measure_kv(KvPlan(duration_s=duration, say=progress(), **load))
    rows = [{"what": "fdn", **result}] + ([{"what": "etcd", **result["etcd"]}] if result["etcd"] else [])
    if result["at_half_load"]:
        rows.append({"what": "fdn, half busy with calls", **result["at_half_load"]})
    columns = (
        Column("what", " "),
        *(Column(key, show=number) for key in ("p50_ms", "p99_ms", "writes_per_s", "p50_to_etcd")),
    )
    status = BenchReporter(save, None, 0.0).emit(invocation, result, lambda: invocation.emit(rows, *columns))
    if not invocation.is_json:
        for name, reason in result["skipped"].items():
            note(f"{name} was not measured: {reason}")
    return status


@examples("fdn bench failover --trials 20", "fdn bench failover --voters 3 --fault sigkill --json")
@click.command("failover")
@bench_options
@click.option("--trials", type=click.IntRange(1, 100_000), default=200, show_default=True, help="Trials per figure.")
@click.option(
    "--voters",
    type=click.IntRange(3, 9),
    multiple=True,
    default=(3, 5),
    show_default=True,
    help="Number of voters; may be repeated.",
)
@click.option(
    "--fault",
    "faults",
    type=click.Choice(_FAULTS),
    multiple=True,
    default=_FAULTS,
    help="Inject only this fault; may be repeated.",
)
@click.option(
    "--load", "load_s", type=duration, default="60s", show_default=True, help="How long all processors are kept busy."
)
def _failover(invocation: Invocation, /, save: Path | None, **plan: Any) -> int:
    """Fail the leader, and measure the time to elect a new one.

    The leader is killed (sigkill), frozen with open connections (sigstop), or silently partitioned (drop). new_leader
    is the time until a majority knows the next leader, and first_commit the time until its first write. client_gap is
    the longest time without an acknowledged write. The last run counts spurious elections at full CPU load.
    """
    from fdn.bench.failover import FailoverPlan, measure_failover

    result = measure_failover(FailoverPlan(say=progress(), **plan))
    return BenchReporter(save, None, 0.0).emit(invocation, result, lambda: _show(invocation, result))


def _show(invocation: Invocation, result: Mapping[str, Any]) -> None:
    rows = []
    for voters, faults in result.items():
        if not isinstance(faults, dict):
            continue
        for fault, figures in faults.items():
            if fault == "spurious_elections_per_hour":
                note(f"{voters.replace('_', ' ')}: {figures:g} spurious elections per hour at full load")
                continue
            row = {"voters": int(voters.partition("_")[0]), "fault": fault}
            rows.append(
                row | {f"{name}_{of}": value for name, spread in figures.items() for of, value in spread.items()}
            )
    keys = [f"{name}_ms_{of}" for name in ("new_leader", "first_commit", "client_gap") for of in ("p50", "p99", "max")]
    invocation.emit(rows, Column("voters"), Column("fault"), *(Column(key, show=number) for key in keys))


COMMANDS = (_kv, _failover)
