"""`fdn bench balance` and `storm`: benchmarks of load balancing and resilience policies with slow instances."""

from pathlib import Path
from typing import Any, Final

import click

from fdn.cli.bench_options import BenchReporter, bench_options, check_duration, number, progress
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, duration
from fdn.cli.output import Column, note

__all__ = ("COMMANDS",)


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
    plan: Any = BalancePlan(duration_s=duration, say=progress(), **load)
    result = measure_balance(plan)
    picks = {row["balance"]: row for row in result["picks"]}
    rows = [{**picks.get(row["balance"], {}), **row} for row in result["rows"]]
    keys = ("count", "mean_us", "p50_us", "p90_us", "p99_us", "slow_share", "failed", "max_to_mean", "us")
    columns = (Column("balance"), *(Column(key, show=number) for key in keys))
    return BenchReporter(save, None, 0.0).emit(invocation, result, lambda: invocation.emit(rows, *columns))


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
    plan: Any = StormPlan(storm_s=duration, say=progress(), **load)
    result = measure_storm(plan)
    keys = ("calm_per_s", "storm_per_s", "could_do_per_s", "begun_per_s", "recovery_s")
    columns = (Column("policy"), *(Column(key, show=number) for key in keys))

    def show() -> None:
        invocation.emit(result["rows"], *columns)
        note(f"{plan.rate:,.0f} calls a second; medians of {plan.rounds} rounds")

    return BenchReporter(save, None, 0.0).emit(invocation, result, show)


COMMANDS: Final = (_balance, _storm)
