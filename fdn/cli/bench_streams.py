"""`fdn bench streams`: benchmarks durable streams against NATS JetStream."""

from pathlib import Path
from typing import Any

import click

from fdn.cli.bench_options import BenchReporter, bench_options, check_duration, disk_option, number, progress, size
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, duration
from fdn.cli.output import Column, note

__all__ = ("command",)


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
def command(invocation: Invocation, /, save: Path | None, duration: float, scale: bool, **load: Any) -> int:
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
    return BenchReporter(save, None, 0.0).emit(invocation, result, lambda: invocation.emit(rows, *columns))
