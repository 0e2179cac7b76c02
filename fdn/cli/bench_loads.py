"""`fdn bench mixed`, `overload`, `large`, `shared`, `blob` and `load`: benchmarks of large messages and heavy load."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, TypeVar

import click

from fdn.cli.bench_options import (
    BenchReporter,
    bench_options,
    check_duration,
    number,
    progress,
    refuse_running_cluster,
    save_option,
    size,
)
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options, duration, stacked
from fdn.cli.output import Column, note
from fdn.values.units import format_size

__all__ = ("COMMANDS",)

_Command = TypeVar("_Command", bound=Callable[..., Any])
_KINDS: Final = ("def", "async", "actor")
_HANDLERS: Final = {**{kind: (kind,) for kind in _KINDS}, "both": ("def", "async"), "all": _KINDS}
_SIZE_MAX: Final = 1024 * 1024 * 1024


def _parse_sizes(text: str) -> tuple[int, ...]:
    sizes = tuple(size(part) for part in text.split(","))
    if not all(1 <= each <= _SIZE_MAX for each in sizes):
        raise click.BadParameter(f"{text!r}: expected sizes from 1 to {format_size(_SIZE_MAX)}")
    return sizes


def _options(command: _Command) -> _Command:
    duration_option = click.option(
        "--duration", type=duration, default="6s", show_default=True, help="Duration per figure, over all rounds."
    )
    return stacked(command, cluster_options, duration_option, save_option)


@examples("fdn bench mixed", "fdn bench mixed --peers erlang --json")
@click.command("mixed")
@_options
@click.option(
    "--rate",
    type=click.FloatRange(1, 10_000),
    default=500,
    show_default=True,
    help="Scheduled round trips per second.",
)
@click.option("--size", type=size, default="8MiB", show_default=True, help="Bytes of an object on data.")
@click.option(
    "--senders",
    type=click.IntRange(1, 64),
    default=4,
    show_default=True,
    help="Number of concurrent senders of objects.",
)
@click.option(
    "--peers", type=click.Choice(["erlang"]), multiple=True, help="Also measure this system, if it is installed."
)
@click.pass_obj
def _mixed(invocation: Invocation, /, duration: float, peers: tuple[str, ...], save: Path | None, **load: Any) -> int:
    """Make round trips on coordination while large objects saturate data.

    Round trips follow a fixed schedule, and latency counts from the scheduled time. The baseline b0 sends all traffic
    over one connection. incidents counts round trips more than 10 ms above the idle p99, after subtracting pauses of
    the machine. excused counts round trips that only those pauses made late. Then a consumer stops reading, user code
    blocks its event loop, and a member is frozen (SIGSTOP).
    """
    from fdn.bench.mixed import MixedPlan, measure_mixed

    plan = MixedPlan(duration_s=_checked_duration(invocation, duration), peers=("b0", *peers), say=progress(), **load)
    result = measure_mixed(plan)
    status = BenchReporter(save).emit(invocation, result, lambda: _show_mixed(invocation, result))
    if not invocation.is_json:
        for name, reason in result["skipped"].items():
            note(f"{name} was not measured: {reason}")
    return status


def _show_mixed(invocation: Invocation, result: Mapping[str, Any]) -> None:
    rows = []
    for name in ("fdn", "b0", "erlang"):
        # fdn's figures are at the top level of the result.
        part = result if name == "fdn" else result.get(name)
        if part is not None:
            rows.append({"what": f"{name}, idle", **part["idle"]})
            rows.append(
                {"what": f"{name}, saturated", "mb_s": part["bulk_mb_s"]}
                | {key: part[key] for key in ("incidents", "excused")}
                | part["saturated"]
            )
            rows += [
                {"what": f"{name}, {scenario.replace('_', ' ')}", **figures}
                for scenario, figures in part["scenarios"].items()
            ]
    keys = ("count", "p50_us", "p99_us", "p999_us", "max_us", "mb_s", "incidents", "excused")
    invocation.emit(rows, Column("what", " "), *(Column(key, show=number) for key in keys))


@examples("fdn bench overload", "fdn bench overload --factor 4 --handler def --json")
@click.command("overload")
@_options
@click.option(
    "--factor",
    type=click.FloatRange(0.1, 10),
    default=2.0,
    show_default=True,
    help="Offered load, as a multiple of the capacity.",
)
@click.option(
    "--work", type=duration, default="200us", show_default=True, help="Processor time that one request costs."
)
@click.option("--deadline", type=duration, default="1s", show_default=True, help="Deadline of each call.")
@click.option(
    "--clients", type=click.IntRange(1, 64), default=2, show_default=True, help="Number of calling processes."
)
@click.option(
    "--handler",
    type=click.Choice(list(_HANDLERS)),
    default="both",
    show_default=True,
    help="`both` is def and async; `all` adds an actor.",
)
@click.pass_obj
def _overload(
    invocation: Invocation,
    /,
    duration: float,
    work: float,
    deadline: float,
    handler: str,
    save: Path | None,
    **load: Any,
) -> int:
    """Overload a node, and measure its goodput.

    The benchmark measures the node's capacity, then offers a multiple of it on a fixed schedule. Goodput counts the
    calls answered before their deadline. Casts follow: an accepted cast that is never handled counts as lost. The
    memory of all processes is recorded.
    """
    from fdn.bench.overload import OverloadPlan, measure_overload

    if not 1e-6 <= work <= 1.0:
        raise click.BadParameter(f"{work:g} s: expected 1us to 1s", param_hint="--work")
    if not 0.01 <= deadline <= 60.0:
        raise click.BadParameter(f"{deadline:g} s: expected 10ms to 60s", param_hint="--deadline")
    plan = OverloadPlan(
        duration_s=_checked_duration(invocation, duration),
        work_s=work,
        deadline_s=deadline,
        handlers=_HANDLERS[handler],
        say=progress(),
        **load,
    )
    result = measure_overload(plan)
    return BenchReporter(save).emit(invocation, result, lambda: _show_overload(invocation, result))


def _show_overload(invocation: Invocation, result: Mapping[str, Any]) -> None:
    # The first handler's figures are at the top level, and each further one's are under its name.
    rows = [result, *({"handler": kind, **result[kind]} for kind in _KINDS if kind in result)]
    keys = ("capacity_per_s", "offered_per_s", "goodput_per_s", "goodput_to_capacity", "p50_us", "p99_us", "wasted")
    invocation.emit(rows, Column("handler"), *(Column(key, show=number) for key in keys))
    for row in (row for row in rows if "casts" in row):
        casts = row["casts"]
        memory = {**row["memory"], **{f"{name}, casts": of for name, of in casts["memory"].items()}}
        worst = max(memory, key=lambda name: memory[name]["slope_kib_s"])
        note(
            f"{row['handler']}: of {casts['accepted']:,} casts accepted {casts['lost']:,} lost; memory grew most in "
            f"{worst}: {memory[worst]['slope_kib_s']:,.0f} KiB/s, to {memory[worst]['end_mib']:,.0f} MiB"
        )


@examples("fdn bench large", "fdn bench large --sizes 1MiB,8MiB --transport ipc --json")
@click.command("large")
@_options
@click.option(
    "--sizes",
    type=_parse_sizes,
    default="64KiB,1MiB,4MiB,16MiB",
    show_default=True,
    metavar="SIZE,SIZE",
    help="Body sizes.",
)
@click.option("--in-flight", type=click.IntRange(1, 64), default=4, show_default=True, help="Calls at once.")
@click.option("--count", type=click.IntRange(1), help="Messages for each figure, in place of a duration.")
@click.option("--transport", type=click.Choice(["tcp", "ipc"]), default="tcp", show_default=True)
@click.pass_obj
def _large(invocation: Invocation, /, duration: float, save: Path | None, **load: Any) -> int:
    """Send large bodies, by casts and by calls, beside bare pyzmq without copies.

    A cast counts when its handler has run; a call is answered with the length. pyzmq sends frames of the same size from
    one buffer. The nodes share a host, so fdn moves the bodies through shared memory with either transport.
    All take turns in five rounds, and medians are reported.
    """
    from fdn.bench.large import LargePlan, measure_large

    plan = LargePlan(duration_s=_checked_duration(invocation, duration), say=progress(), **load)
    result = measure_large(plan)
    keys = ("mb_s", "lowest", "highest", "to_raw", "sent", "received")
    columns = (Column("size", show=format_size), Column("kind"), *(Column(key, show=number) for key in keys))
    return BenchReporter(save).emit(invocation, result, lambda: invocation.emit(result["rows"], *columns))


@examples("fdn bench shared", "fdn bench shared --sizes 1MiB --handles 1MiB,256MiB --json")
@click.command("shared")
@_options
@click.option(
    "--sizes",
    type=_parse_sizes,
    default="1MiB,4MiB,16MiB",
    show_default=True,
    metavar="SIZE,SIZE",
    help="Sizes of buffers that are written and read.",
)
@click.option(
    "--handles",
    "handle_sizes",
    type=_parse_sizes,
    default="1MiB,32MiB,1023MiB",
    show_default=True,
    metavar="SIZE,SIZE",
    help="Sizes of buffers that are passed without being read.",
)
@click.pass_obj
def _shared(invocation: Invocation, /, duration: float, save: Path | None, **load: Any) -> int:
    """Pass shared memory between two processes, beside bare pyzmq over ipc.

    The sender writes every byte, and the receiver reads every byte. The case `again` reuses one buffer, and `fresh`
    allocates a buffer each time. The last run passes buffers of several sizes without reading them.
    """
    from fdn.bench.shared import SharedPlan, measure_shared

    if any(each % 8 for each in load["sizes"]):
        raise click.BadParameter("expected multiples of 8: the receiver sums 8-byte words", param_hint="--sizes")
    plan = SharedPlan(duration_s=_checked_duration(invocation, duration), say=progress(), **load)
    result = measure_shared(plan)
    rows = [*result["rows"], *({"kind": "handle", **row} for row in result["handles"])]
    keys = ("mb_s", "lowest", "highest", "to_raw", "sent", "received", "p50_us", "p99_us")
    columns = (Column("size", show=format_size), Column("kind"), *(Column(key, show=number) for key in keys))
    return BenchReporter(save).emit(invocation, result, lambda: invocation.emit(rows, *columns))


@examples("fdn bench blob", "fdn bench blob --cuts 2", "fdn bench blob --size 64MiB --times 1 --json")
@click.command("blob")
@bench_options
@click.option("--size", type=size, default="1GiB", show_default=True, help="Bytes of the object.")
@click.option("--times", type=click.IntRange(1, 100), default=3, show_default=True, help="Number of fetches.")
@click.option(
    "--cuts",
    type=click.IntRange(0, 100),
    default=0,
    show_default=True,
    help="Number of times that all connections are cut during each fetch.",
)
def _blob(invocation: Invocation, /, save: Path | None, **load: Any) -> int:
    """Fetch a large object from another process, in frames and by shared memory, verifying each chunk.

    The rate comes from the fastest fetch. extra is each process's memory growth, including mapped shared memory. With
    --cuts, whole shows whether the copy has the original's digest.
    """
    from fdn.bench.blob import BlobPlan, measure_blob

    plan = BlobPlan(say=progress(), **load)
    result = measure_blob(plan)
    rows = [
        {"way": way, "mb_s": of["mb_s"], "whole": of.get("whole")}
        | {f"{name}_extra_mib": extra for name, extra in of["extra_mib"].items()}
        for way, of in result.items()
        # Only the entries for a way of fetching are dicts.
        if isinstance(of, dict)
    ]
    keys = ("mb_s", "holder_extra_mib", "taker_extra_mib")
    columns = [Column("way"), *(Column(key, show=number) for key in keys)]
    if plan.cuts:
        columns.append(Column("whole"))
    return BenchReporter(save).emit(invocation, result, lambda: invocation.emit(rows, *columns))


@examples("fdn bench load", "fdn bench load --nodes 3 --load 0.8 --json")
@click.command("load")
@_options
@click.option(
    "--nodes", type=click.IntRange(2, 64), default=5, show_default=True, help="Number of nodes, one process each."
)
@click.option(
    "--load",
    type=click.FloatRange(0.01, 1.0),
    default=0.5,
    show_default=True,
    help="Share of the machine's CPU time that the calls use.",
)
@click.option("--size", type=size, default="64", show_default=True, help="Payload bytes of each request and reply.")
@click.option("--bulk-size", type=size, default="8MiB", show_default=True, help="Bytes of an object beside the calls.")
@click.option(
    "--bulk-mb-s",
    type=click.FloatRange(1),
    default=200.0,
    show_default=True,
    help="Rate of bulk traffic, in MB/s.",
)
@click.pass_obj
def _load(invocation: Invocation, /, duration: float, save: Path | None, **load: Any) -> int:
    """Measure call latency at a given CPU load, with and without bulk traffic.

    All nodes serve and call each other. Calls are scheduled at random times, and latency counts from the scheduled
    time. by_rate applies --load to the highest sustainable call rate instead of CPU time, which saturates much earlier.
    """
    from fdn.bench.load import LoadPlan, measure_load

    plan = LoadPlan(duration_s=_checked_duration(invocation, duration), say=progress(), **load)
    result = measure_load(plan)
    rows = [{"beside": state, **result[state]} for state in ("quiet", "bulk", "by_rate")]
    keys = ("offered_per_s", "busy", "p50_us", "p99_us", "p999_us", "max_us", "bulk_mb_s")
    columns = (Column("beside"), *(Column(key, show=number) for key in keys))
    status = BenchReporter(save).emit(invocation, result, lambda: invocation.emit(rows, *columns))
    if not invocation.is_json:
        capacity = result["capacity_per_s"]
        note(f"{plan.nodes} nodes keep up with {capacity:,} calls a second")
    return status


def _checked_duration(invocation: Invocation, seconds: float) -> float:
    """Return the `--duration` after validating it, and refuse options that name a running cluster."""
    refuse_running_cluster(invocation)
    check_duration(seconds)
    return seconds


COMMANDS: Final = (_mixed, _overload, _large, _shared, _blob, _load)
