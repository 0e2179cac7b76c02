"""`fdn bench balance`, `storm`, `lookup` and `switch`: benchmarks of routing, with slow or changing members."""

from pathlib import Path
from typing import Any, Final

import click

from fdn.cli.bench_options import BenchReporter, bench_options, check_duration, number, progress
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, duration
from fdn.cli.output import Column, note

__all__ = ("COMMANDS",)

_KINDS: Final = {
    "name": "instances of a service",
    "capability": "instances of any service, by what they can do",
    "route": "where a call may go",
    "fresh_name": "the first look-up after a change of that service",
    "fresh_capability": "the same, by what it can do",
    "change": "taking in a change",
}


@examples("fdn bench balance", "fdn bench balance --instances 3 --slow 20 --json")
@click.command("balance")
@bench_options
@click.option(
    "--duration", type=duration, default="6s", show_default=True, help="Duration per algorithm, over all rounds."
)
@click.option(
    "--instances", type=click.IntRange(2, 64), default=4, show_default=True, help="Number of nodes, one process each."
)
@click.option(
    "--slow",
    type=click.FloatRange(1, 1000),
    default=10.0,
    show_default=True,
    help="Slowdown factor of the last instance.",
)
@click.option("--rate", type=click.FloatRange(1, 100_000), default=100.0, show_default=True, help="Calls a second.")
def _balance(invocation: Invocation, /, duration: float, save: Path | None, **load: Any) -> int:
    """Compare the load balancing algorithms on a service with one slow instance.

    `slow share` is the share of calls that the slow instance gets. A second run makes 100,000 picks among ten equal
    instances. It reports the largest share relative to the mean, and the cost of a pick. The algorithm hash is for
    calls with a key, and takes part only in the second run.
    """
    from fdn.bench.balance import BalancePlan, measure_balance

    check_duration(duration)
    plan = BalancePlan(duration_s=duration, say=progress(), **load)
    result = measure_balance(plan)
    picks = {row["balance"]: row for row in result["picks"]}
    rows = [{**picks.get(row["balance"], {}), **row} for row in result["rows"]]
    keys = ("count", "mean_us", "p50_us", "p90_us", "p99_us", "slow_share", "failed", "max_to_mean", "us")
    columns = (Column("balance"), *(Column(key, show=number) for key in keys))
    return BenchReporter(save).emit(invocation, result, lambda: invocation.emit(rows, *columns))


@examples("fdn bench storm", "fdn bench storm --slow 10 --json")
@click.command("storm")
@bench_options
@click.option(
    "--slow", type=click.FloatRange(1, 1000), default=5.0, show_default=True, help="Slowdown factor during the storm."
)
@click.option(
    "--load",
    type=click.FloatRange(0.01, 1.0),
    default=0.7,
    show_default=True,
    help="Offered load, as a share of the instances' capacity.",
)
@click.option("--duration", type=duration, default="3s", show_default=True, help="Duration of the storm.")
@click.option(
    "--rounds", type=click.IntRange(1, 100), default=3, show_default=True, help="Number of rounds; results are medians."
)
def _storm(invocation: Invocation, /, duration: float, save: Path | None, **load: Any) -> int:
    """Measure a retry storm with and without a retry budget, a circuit breaker and a limit.

    During the storm, `storm per s` counts answers, `begun per s` counts requests, and `could do per s` is the capacity.
    `recovery s` is the time from the end of the slowdown until throughput is restored.
    """
    from fdn.bench.retry_storm import StormPlan, measure_storm

    check_duration(duration)
    plan = StormPlan(storm_s=duration, say=progress(), **load)
    result = measure_storm(plan)
    keys = ("calm_per_s", "storm_per_s", "could_do_per_s", "begun_per_s", "recovery_s")
    columns = (Column("policy"), *(Column(key, show=number) for key in keys))

    def show() -> None:
        invocation.emit(result["rows"], *columns)
        note(f"{plan.rate:,.0f} calls a second; medians of {plan.rounds} rounds")

    return BenchReporter(save).emit(invocation, result, show)


@examples("fdn bench lookup", "fdn bench lookup --services 100 --instances 10000 --json")
@click.command("lookup")
@bench_options
@click.option("--services", type=click.IntRange(1, 10_000), default=100, show_default=True, help="Number of services.")
@click.option(
    "--instances",
    type=click.IntRange(1, 1_000_000),
    default=10_000,
    show_default=True,
    help="Total number of instances.",
)
@click.option(
    "--changes",
    type=click.FloatRange(0.1, 10_000),
    default=100,
    show_default=True,
    help="Instance changes per second.",
)
@click.option("--duration", type=duration, default="5s", show_default=True)
def _lookup(invocation: Invocation, /, save: Path | None, changes: float, duration: float, **sizes: int) -> int:
    """Look up services among many instances in one node's memory, while some of them change.

    Every node of a simulated cluster has one instance of each service. A separate thread applies the changes, as a
    node's control plane does.
    """
    from fdn.bench.lookup import LookupPlan, measure_lookups

    result = measure_lookups(LookupPlan(changes_per_s=changes, duration_s=duration, **sizes))
    rows: list[dict[str, Any]] = [{"what": label, **result[kind]} for kind, label in _KINDS.items()]
    times = (Column(key, show=lambda us: f"{us:,.1f}") for key in ("p50_us", "p99_us", "p999_us", "max_us"))
    status = BenchReporter(save).emit(
        invocation, result, lambda: invocation.emit(rows, Column("what", " "), Column("count"), *times)
    )
    if not invocation.is_json:
        note(f"{result['instances']} instances of {result['services']} services; {result['changed']} changed meanwhile")
    return status


@examples("fdn bench switch --rounds 3", "fdn bench switch --nodes 12 --json")
@click.command("switch")
@bench_options
@click.option(
    "--nodes", type=click.IntRange(2, 64), default=8, show_default=True, help="Number of nodes, all in one process."
)
@click.option(
    "--rounds",
    type=click.IntRange(1, 1000),
    default=20,
    show_default=True,
    help="Number of rounds, three switches each.",
)
@click.option(
    "--rate",
    type=click.FloatRange(1, 10_000),
    default=200,
    show_default=True,
    help="Casts, and events, that each node sends a second.",
)
def _switch(invocation: Invocation, /, save: Path | None, **load: Any) -> int:
    """Switch a cluster's topology repeatedly under traffic.

    A round goes from full mesh to HyParView to client-server and back. Every message is numbered and sent at most once;
    lost, duplicated and reordered messages are counted. Exit status 10 if there are any, if no message arrived,
    or if a switch was rolled back.
    """
    from fdn.bench.switching import SwitchPlan, measure_switches

    result = measure_switches(SwitchPlan(say=progress(), **load))
    shown = {key: value for key, value in result.items() if key != "switches"}
    BenchReporter(save).emit(invocation, result, lambda: invocation.emit(shown))
    bad = sum(result[key] for key in ("lost", "duplicated", "reordered", "errors", "given_up"))
    if not invocation.is_json:
        note(f"{len(result['switches'])} changes, the slowest in {result['slowest_s']:.2f} s")
    return ExitCode.TARGET_MISSED if bad or not result["received"] else ExitCode.OK


COMMANDS: Final = (_balance, _storm, _lookup, _switch)
