"""`fdn bench telemetry` and `dashboard`: the cost of observing a cluster."""

from pathlib import Path
from typing import Final

import click

from fdn.cli.bench_options import BenchReporter, bench_options
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, duration
from fdn.cli.output import note

__all__ = ("COMMANDS",)


@examples("fdn bench telemetry", "fdn bench telemetry --json")
@click.command("telemetry")
@bench_options
@click.option("--rounds", type=click.IntRange(1, 1000), default=9, show_default=True, help="Pairs of nodes compared.")
def _telemetry(invocation: Invocation, /, save: Path | None, rounds: int) -> int:
    """Measure a counter, a histogram, and what recording adds to a call on each side.

    Times are nanoseconds of processor time in this process. They include the folding of samples into buckets.
    """
    from fdn.bench.telemetry import measure_telemetry

    result = measure_telemetry(rounds)
    return BenchReporter(save).emit(invocation, result, lambda: invocation.emit(result))


@examples("fdn bench dashboard", "fdn bench dashboard --nodes 1000 --json")
@click.command("dashboard")
@bench_options
@click.option("--nodes", type=click.IntRange(1, 10_000), default=1000, show_default=True, help="Simulated nodes.")
@click.option("--seconds", type=duration, metavar="DURATION", default="20s", show_default=True, help="Time to watch.")
@click.option("--no-browser", is_flag=True, help="Leave out the first paint, which needs Chromium.")
def _dashboard(invocation: Invocation, /, save: Path | None, nodes: int, seconds: float, no_browser: bool) -> int:
    """Measure the dashboard's traffic, processor time and first paint.

    One viewer watches simulated nodes. bytes_per_s and server_cpu (in cores) include the first, complete update.
    """
    from fdn.bench.dashboard import measure_dashboard

    result = measure_dashboard(nodes, seconds, note, paint=not no_browser)
    return BenchReporter(save).emit(invocation, result, lambda: invocation.emit(result))


COMMANDS: Final = (_telemetry, _dashboard)
