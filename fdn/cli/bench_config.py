"""`fdn bench config`: benchmarks the live configuration: propagation time, read cost and trial outcomes."""

from pathlib import Path

import click

from fdn.cli.bench_options import BenchReporter, bench_options, progress
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, duration

__all__ = ("command",)


@examples("fdn bench config --json", "fdn bench config --trials 20 --watch 20s")
@click.command("config")
@bench_options
@click.option("--nodes", type=click.IntRange(2, 64), default=5, show_default=True, help="Nodes, a process each.")
@click.option("--changes", type=click.IntRange(1), default=300, show_default=True, help="Releases to time.")
@click.option("--trials", type=click.IntRange(0), default=0, help="Also stage this many harmful and harmless values.")
@click.option("--watch", type=duration, default="20s", show_default=True, help="The length of each trial.")
def command(invocation: Invocation, /, save: Path | None, nodes: int, changes: int, trials: int, watch: float) -> int:
    """Measure the time from `set` until all nodes run a value, and the time of one read."""
    if watch <= 0:
        raise click.BadParameter("expected a duration above 0", param_hint="--watch")
    from fdn.bench.config import measure_config

    result = measure_config(nodes, changes, trials, watch, progress())
    return BenchReporter(save, None, 0.0).emit(invocation, result, lambda: invocation.emit(result))
