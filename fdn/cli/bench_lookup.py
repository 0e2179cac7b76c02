"""`fdn bench lookup`: how long it takes to find a service among many."""

from pathlib import Path
from typing import Any, Final

import click

from fdn.cli.bench_options import BenchReporter, bench_options
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, duration
from fdn.cli.output import Column, note

__all__ = ("command",)

_KINDS: Final = {
    "name": "instances of a service",
    "capability": "instances of any service, by what they can do",
    "route": "where a call may go",
    "fresh_name": "the first look-up after a change of that service",
    "fresh_capability": "the same, by what it can do",
    "change": "taking in a change",
}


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
def command(invocation: Invocation, /, save: Path | None, changes: float, duration: float, **sizes: int) -> int:
    """Look up services among many instances in one node's memory, while some of them change.

    Every node of a simulated cluster has one instance of each service. A separate thread applies the changes, as a
    node's control plane does.
    """
    from fdn.bench.lookup import LookupPlan, measure_lookups

    result = measure_lookups(LookupPlan(changes_per_s=changes, duration_s=duration, **sizes))
    rows: list[dict[str, Any]] = [{"what": label, **result[kind]} for kind, label in _KINDS.items()]
    times = (Column(key, show=lambda us: f"{us:,.1f}") for key in ("p50_us", "p99_us", "p999_us", "max_us"))
    status = BenchReporter(save, None, 0.0).emit(
        invocation, result, lambda: invocation.emit(rows, Column("what", " "), Column("count"), *times)
    )
    if not invocation.is_json:
        note(f"{result['instances']} instances of {result['services']} services; {result['changed']} changed meanwhile")
    return status
