"""`fdn bench telemetry`: the cost of metrics and of recording every call."""

from pathlib import Path

import click

from fdn.cli.bench_options import BenchReporter, bench_options
from fdn.cli.examples import examples
from fdn.cli.options import Invocation

__all__ = ("command",)


@examples("fdn bench telemetry", "fdn bench telemetry --json")
@click.command("telemetry")
@bench_options
@click.option("--rounds", type=click.IntRange(1, 1000), default=9, show_default=True, help="Pairs of nodes compared.")
def command(invocation: Invocation, /, save: Path | None, rounds: int) -> int:
    """Measure a counter, a histogram, and what recording adds to a call on each side.

    Times are nanoseconds of processor time in this process. They include the folding of samples into buckets.
    """
    from fdn.bench.telemetry import measure_telemetry

    result = measure_telemetry(rounds)
    return BenchReporter(save, None, 0.0).emit(invocation, result, lambda: invocation.emit(result))
