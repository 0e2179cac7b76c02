"""`fdn bench kv`, `failover`, `lock`, `config` and `streams`: benchmarks of replicated state."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import click

from fdn.cli.bench_options import BenchReporter, bench_options, check_duration, disk_option, number, progress, size
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, duration
from fdn.cli.output import Column, note

__all__ = ("COMMANDS",)

_DURATION_S_MAX: Final = 600.0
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
    status = BenchReporter(save).emit(invocation, result, lambda: invocation.emit(rows, *columns))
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
    return BenchReporter(save).emit(invocation, result, lambda: _show_failover(invocation, result))


def _show_failover(invocation: Invocation, result: Mapping[str, Any]) -> None:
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
def _lock(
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
    return BenchReporter(save).emit(invocation, result, lambda: _show_lock(invocation, result))


def _show_lock(invocation: Invocation, result: Mapping[str, Any]) -> None:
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


@examples("fdn bench config --json", "fdn bench config --trials 20 --watch 20s")
@click.command("config")
@bench_options
@click.option("--nodes", type=click.IntRange(2, 64), default=5, show_default=True, help="Nodes, a process each.")
@click.option("--changes", type=click.IntRange(1), default=300, show_default=True, help="Releases to time.")
@click.option("--trials", type=click.IntRange(0), default=0, help="Also stage this many harmful and harmless values.")
@click.option("--watch", type=duration, default="20s", show_default=True, help="The length of each trial.")
def _config(invocation: Invocation, /, save: Path | None, nodes: int, changes: int, trials: int, watch: float) -> int:
    """Measure the time from `set` until all nodes run a value, and the time of one read."""
    if watch <= 0:
        raise click.BadParameter("expected a duration above 0", param_hint="--watch")
    from fdn.bench.config import measure_config

    result = measure_config(nodes, changes, trials, watch, progress())
    return BenchReporter(save).emit(invocation, result, lambda: invocation.emit(result))


@examples("fdn bench streams --json", "fdn bench streams --scale")
@click.command("streams")
@bench_options
@click.option("--size", type=size, default="100", show_default=True, help="Bytes of an event.")
@click.option("--in-flight", type=click.IntRange(1, 4096), default=256, show_default=True, help="Events at once.")
@click.option(
    "--duration", type=duration, default="5s", show_default=True, help="Duration per figure, over all rounds."
)
@click.option(
    "--events", type=click.IntRange(1), show_default="10 million, at most 1 GB", help="Events before the restart."
)
@click.option("--peer/--no-peer", default=True, show_default=True, help="Also measure JetStream.")
@click.option("--scale", is_flag=True, help="Measure memory and time with many streams instead.")
@click.option(
    "--streams",
    type=click.IntRange(1, 2000),
    default=200,
    show_default=True,
    help="Streams in the first run of --scale. The second run has ten times as many.",
)
@disk_option
def _streams(invocation: Invocation, /, save: Path | None, duration: float, scale: bool, **load: Any) -> int:
    """Publish to durable streams with one and three copies, replay, and restart a node.

    JetStream runs in turns on the same disk with `sync_interval: always`. It needs nats-server and nats-py; a checkout
    installs both into `.venv/peers`. Each ratio is fdn's rate divided by JetStream's.
    """
    from fdn.bench.durable_streams import DurablePlan, measure_scale, measure_streams

    check_duration(duration)
    if load["size"] > 65_536:
        raise click.BadParameter("expected at most 64KiB", param_hint="--size")
    load["events"] = load["events"] or 10**9 // max(100, load["size"])
    result = (measure_scale if scale else measure_streams)(DurablePlan(duration_s=duration, say=progress(), **load))
    sides = [side for side in ("usual", "tenfold", "fdn", "fdn_client", "jetstream") if result.get(side)]
    rows = [{"figure": key, **{side: result[side][key] for side in sides}} for key in result[sides[0]]]
    rows += [{"figure": key, "fdn": value} for key, value in result.items() if isinstance(value, int | float)]
    columns = (Column("figure"), *(Column(side, show=number) for side in sides))
    for name, reason in result.get("skipped", {}).items():
        note(f"{name} was not measured: {reason}")
    return BenchReporter(save).emit(invocation, result, lambda: invocation.emit(rows, *columns))


COMMANDS: Final = (_kv, _failover, _lock, _config, _streams)
