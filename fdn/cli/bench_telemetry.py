"""`fdn bench telemetry`: the cost of metrics and of recording every call."""

from pathlib import Path

import click

from fdn.cli.benching import Keep, own_processes_only, refused_target_options, save_option
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, output_options

__all__ = ("command",)


@examples("fdn bench telemetry", "fdn bench telemetry --json")
@click.command("telemetry")
@output_options
@refused_target_options
@save_option
@click.option("--rounds", type=click.IntRange(1, 1000), default=9, show_default=True, help="Pairs of nodes compared.")
@click.pass_obj
def command(invocation: Invocation, /, save: Path | None, rounds: int) -> int:
    """Measure a counter, a histogram, and what recording adds to a call on each side.

    Times are nanoseconds of processor time in this process. They include the folding of samples into buckets.
    """
    own_processes_only(invocation)
    from fdn.bench.telemetry import measure_telemetry

    result = measure_telemetry(rounds)
    return Keep(save, None, 0.0).emit(invocation, result, lambda: invocation.emit(result))
