"""`fdn bench dashboard`: the cost of the dashboard for a large cluster."""

from pathlib import Path

import click

from fdn.cli.bench_options import BenchReporter, bench_options
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, duration
from fdn.cli.output import note

__all__ = ("command",)


@examples("fdn bench dashboard", "fdn bench dashboard --nodes 1000 --json")
@click.command("dashboard")
@bench_options
@click.option("--nodes", type=click.IntRange(1, 10_000), default=1000, show_default=True, help="Simulated nodes.")
@click.option("--seconds", type=duration, metavar="DURATION", default="20s", show_default=True, help="Time to watch.")
@click.option("--no-browser", is_flag=True, help="Leave out the first paint, which needs Chromium.")
def command(invocation: Invocation, /, save: Path | None, nodes: int, seconds: float, no_browser: bool) -> int:
    """Measure the dashboard's traffic, processor time and first paint.

    One viewer watches simulated nodes. bytes_per_s and server_cpu (in cores) include the first, complete update.
    """
    from fdn.bench.dashboard import measure_dashboard

    result = measure_dashboard(nodes, seconds, note, paint=not no_browser)
    return BenchReporter(save, None, 0.0).emit(invocation, result, lambda: invocation.emit(result))
