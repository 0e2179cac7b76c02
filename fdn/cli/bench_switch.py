"""`fdn bench switch`: benchmarks topology switches under traffic."""

from pathlib import Path
from typing import Any

import click

from fdn.cli.bench_options import BenchReporter, bench_options, progress
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation
from fdn.cli.output import note

__all__ = ("command",)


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
def command(invocation: Invocation, /, save: Path | None, **load: Any) -> int:
    """Switch a cluster's topology repeatedly under traffic.

    A round goes from full mesh to HyParView to client-server and back. Every message is numbered and sent at most once;
    lost, duplicated and reordered messages are counted. Exit status 10 if there are any, if no message arrived,
    or if a switch was rolled back.
    """
    from fdn.bench.switching import SwitchPlan, measure_switches

    result = measure_switches(SwitchPlan(say=progress(), **load))
    shown = {key: value for key, value in result.items() if key != "switches"}
    BenchReporter(save, None, 0.0).emit(invocation, result, lambda: invocation.emit(shown))
    bad = sum(result[key] for key in ("lost", "duplicated", "reordered", "errors", "given_up"))
    if not invocation.is_json:
        note(f"{len(result['switches'])} changes, the slowest in {result['slowest_s']:.2f} s")
    return ExitCode.TARGET_MISSED if bad or not result["received"] else ExitCode.OK
