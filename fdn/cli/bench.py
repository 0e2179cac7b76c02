"""`fdn bench`: the group of all benchmark commands, and the commands for casts, calls, events and stalls.

The benchmarks themselves are in `fdn.bench`. They run on this machine, some with bare pyzmq as the baseline.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar

import click

from fdn.cli import bench_consensus, bench_loads, bench_services, bench_telemetry
from fdn.cli.bench_options import (
    BenchReporter,
    note_ignored_settings,
    number,
    progress,
    refuse_running_cluster,
    refused_target_options,
    save_option,
    size,
)
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, UserPath, duration, output_options, stacked
from fdn.cli.output import Column, note

__all__ = ("command",)

_Command = TypeVar("_Command", bound=Callable[..., Any])
_HANDLERS: Final = {"def": ("def",), "async": ("async",), "both": ("def", "async")}


def _parse_numbers(text: str) -> tuple[int, ...]:
    try:
        numbers = tuple(int(part) for part in text.split(","))
    except ValueError:
        numbers = ()
    if not numbers or not all(1 <= number <= 1000 for number in numbers):
        raise click.BadParameter(f"{text!r}: expected numbers from 1 to 1000, as in 1,5,50")
    return numbers


def _options(command: _Command) -> _Command:
    return stacked(
        command,
        output_options,
        refused_target_options,
        click.option(
            "--duration", type=duration, default="3s", show_default=True, help="Duration per figure, over all rounds."
        ),
        click.option(
            "--count", type=click.IntRange(1), help="Messages for each figure, over all rounds, in place of a duration."
        ),
        click.option("--transport", type=click.Choice(["tcp", "ipc"]), default="tcp", show_default=True),
        save_option,
        click.option(
            "--baseline",
            type=UserPath(path_type=Path),
            metavar="FILE",
            help="Compare the rates with those that --save wrote; exit 10 if one is too low, or none can be compared.",
        ),
        click.option(
            "--floor",
            type=click.FloatRange(0.0),
            default=0.8,
            show_default=True,
            help="The ratio to --baseline below which a rate is too low.",
        ),
    )


_keys_option = click.option(
    "--keys", is_flag=True, help="Also measure nodes with keys. Bodies from 64 KiB may use shared memory, unencrypted."
)
_clients_option = click.option(
    "--clients",
    type=click.Choice(["none", "sender", "both"]),
    default="none",
    show_default=True,
    help="Which ends are clients of one further node, instead of members.",
)
_handler_option = click.option("--handler", type=click.Choice(list(_HANDLERS)), default="both", show_default=True)


@examples("fdn bench cast", "fdn bench call --json")
@click.group("bench")
def command() -> None:
    """Run benchmarks of casts, calls, events, streams and mixed load."""


@command.result_callback()
def _note_ignored_settings(status: int | None) -> int | None:
    """Print the note on ignored settings last, so that an error stays the first text on standard error."""
    if click.get_current_context().invoked_subcommand != "switch":  # `switch` gets no such note
        note_ignored_settings()
    return status


for _command in (*bench_loads.COMMANDS, *bench_consensus.COMMANDS, *bench_services.COMMANDS, *bench_telemetry.COMMANDS):
    command.add_command(_command)


@examples("fdn bench cast", "fdn bench cast --size 1KiB --duration 10s --json")
@command.command("cast")
@_options
@_handler_option
@click.option("--size", type=size, default="100", show_default=True, help="Bytes of data in each message.")
@_keys_option
@_clients_option
@click.pass_obj
def cast(invocation: Invocation, /, **options: Any) -> int:
    """Send one-way messages, each awaited singly and counted in the receiver's handler.

    A `def` handler takes bytes, an `async def` one a Struct; bare pyzmq sends the same size from PUSH to PULL. All take
    turns in five rounds, and medians are reported.
    """
    from fdn.bench.cast import measure_cast

    reporter = BenchReporter.from_options(options)
    result = measure_cast(_plan(invocation, **options))
    return reporter.emit(
        invocation, result, lambda: _report(invocation, result, ("messages_per_s", "sent", "lost", "wire_bytes"))
    )


@examples("fdn bench call", "fdn bench call --transport ipc --handler async", "fdn bench call --clients both --keys")
@command.command("call")
@_options
@_handler_option
@click.option("--size", type=size, default="64", show_default=True, help="Payload bytes of each request and reply.")
@click.option("--in-flight", type=click.IntRange(1, 65536), default=256, show_default=True, help="Calls at once.")
@_keys_option
@_clients_option
@click.pass_obj
def call(invocation: Invocation, /, **options: Any) -> int:
    """Make calls: one at a time for the latency, many at once for the rate.

    A `def` handler echoes bytes, an `async def` one a Struct; bare pyzmq echoes the same size between two blocking
    DEALERs. All take turns in five rounds, and medians are reported.
    """
    from fdn.bench.call import measure_call

    reporter = BenchReporter.from_options(options)
    result = measure_call(_plan(invocation, **options))
    return reporter.emit(invocation, result, lambda: _report(invocation, result, ("calls_per_s", "p50_us", "p99_us")))


@examples("fdn bench events", "fdn bench events --subscribers 1,10 --form iterator --json")
@command.command("events")
@_options
@click.option(
    "--subscribers",
    type=_parse_numbers,
    default="1,5,50",
    show_default=True,
    metavar="N,N",
    help="Numbers of subscriptions to measure.",
)
@click.option(
    "--form",
    type=click.Choice(["iterator", "callback", "function", "all"]),
    default="all",
    show_default=True,
    help="Subscriber form: async for, an async def handler, a plain def.",
)
@click.option(
    "--processes",
    type=click.IntRange(1, 64),
    default=2,
    show_default=True,
    help="Number of subscriber processes, one node each.",
)
@click.option("--size", type=size, default="100", show_default=True, help="Bytes of data in each event.")
@_keys_option
@_clients_option
@click.pass_obj
def events(invocation: Invocation, /, form: str, **options: Any) -> int:
    """Publish from one node to subscriptions on others, and count what arrives in them.

    events_per_s is over all subscriptions, from the first publish to the last arrival. All numbers and forms take turns
    in five rounds, and medians are reported; with --json, every round.
    """
    from fdn.bench.event_nodes import FORMS
    from fdn.bench.events import EventPlan, measure_events

    reporter = BenchReporter.from_options(options)
    forms = FORMS if form == "all" else (form,)
    plan = _plan(invocation, EventPlan, forms=forms, **options)
    result = measure_events(plan)
    keys = ("events_per_s", "lowest", "highest", "publisher_us", "subscriber_us", "lost")
    columns = (Column("subscribers"), Column("form"), *(Column(key, show=number) for key in keys))
    keyed = [row | {"form": f"{row['form']}, with keys"} for row in result.get("keys", {}).get("rows", ())]
    status = reporter.emit(invocation, result, lambda: invocation.emit(result["rows"] + keyed, *columns))
    if not invocation.is_json:
        receivers = "client" if plan.clients == "both" else "node"
        note(
            f"{plan.size} bytes over {plan.transport}, subscriptions on {plan.processes} {receivers}(s) of their own; "
            "medians of 5 interleaved rounds; us: processor time for an event published, or received"
        )
    return status


@examples("fdn bench stream", "fdn bench stream --size 1KiB --save stream.json")
@command.command("stream")
@_options
@click.option("--size", type=size, default="100", show_default=True, help="Bytes of data in each item.")
@click.pass_obj
def stream(invocation: Invocation, /, **options: Any) -> int:
    """Read a streamed reply by `async for` and in two forms of a callback, and send a request stream.

    The callbacks are baselines: an async function awaited for each item, and a plain function run on arrival. Results
    are medians of 15 interleaved rounds.
    """
    from fdn.bench.stream import measure_stream

    reporter = BenchReporter.from_options(options)
    result = measure_stream(_plan(invocation, **options))
    kinds = ("callback", "function", "request")
    rows = [{"what": "iterator", **result}, *({"what": kind, **result[kind]} for kind in kinds)]
    keys = ("items_per_s", "lowest", "highest", "client_us")
    # The second argument is the heading, which is blank here.
    columns = (Column("what", " "), *(Column(key, show=number) for key in keys))
    status = reporter.emit(invocation, result, lambda: invocation.emit(rows, *columns))
    if not invocation.is_json:
        callback, function = result["iterator_to_callback"], result["iterator_to_function"]
        note(
            f"the iterator's rate is {callback:.2f} of a callback's and {function:.2f} of a function's; "
            "client us: processor time of the client for an item"
        )
    return status


@examples("fdn bench stall", "fdn bench stall --json")
@command.command("stall")
@output_options
@refused_target_options
@click.option(
    "--scenario", "names", multiple=True, metavar="NAME", help="Run only this scenario; may be repeated (default: all)."
)
@click.pass_obj
def stall(invocation: Invocation, /, names: tuple[str, ...]) -> None:
    """Block a node's event loop or the GIL, and measure the effect on other members.

    Scenarios: idle (nothing, to compare with), sleep and python_loop (5 s each), c_sort (C code that keeps the GIL),
    gc_collect (the garbage collector over millions of objects). Two processes and this one form a cluster of their own.
    """
    from fdn.bench.stall import SCENARIOS, measure

    refuse_running_cluster(invocation)
    unknown = [name for name in names if name not in SCENARIOS]
    if unknown:
        raise click.BadParameter(f'"{unknown[0]}" is none of {", ".join(SCENARIOS)}', param_hint="--scenario")
    outcomes = measure(names or tuple(SCENARIOS), progress())
    if invocation.is_json:
        invocation.emit(outcomes)
        return
    rows = [{"scenario": name, **outcome} for name, outcome in outcomes.items()]
    keys = ("blocked_s", "suspicions", "deaths", "avoided_after_ms", "calls", "calls_failed", "calls_to_victim")
    invocation.emit(
        rows,
        Column("scenario"),
        *(Column(key, show=_format_figure) for key in (*keys, "call_p99_ms", "control_p50_ms", "control_p99_ms")),
    )


def _format_figure(value: object) -> str:
    return f"{value:,.2f}" if isinstance(value, float) else str(value)


def _plan(invocation: Invocation, kind: Any = None, *, duration: float, handler: str = "both", **options: Any) -> Any:
    """Validate the shared options, and build the benchmark's plan: an instance of `kind`, by default `Plan`."""
    from fdn.bench.plan import REPLY_TIMEOUT_S, Plan

    refuse_running_cluster(invocation)
    if not 0.05 <= duration <= REPLY_TIMEOUT_S:
        raise click.BadParameter(f"{duration:g} s: expected 50ms to {REPLY_TIMEOUT_S:g}s", param_hint="--duration")
    if not 1 <= options["size"] <= 1024 * 1024:
        raise click.BadParameter(f"{options['size']} bytes: expected 1 to 1MiB", param_hint="--size")
    return (kind or Plan)(duration_s=duration, handlers=_HANDLERS[handler], say=progress(), **options)


def _report(invocation: Invocation, result: dict[str, Any], keys: tuple[str, ...]) -> None:
    """Print the result of `cast` or `call` as a table, with one row for each measured variant."""
    rows = [{"what": f"fdn, {result['handler']} handler", **result}]
    rows += [{"what": "fdn, async handler", **result["async"]}] if "async" in result else []
    rows += [{"what": f"the same, with keys ({result['handler']})", **result["keys"]}] if "keys" in result else []
    rows += [{"what": "bare pyzmq", **result["raw"]}]
    invocation.emit(rows, Column("what", " "), *(Column(key, show=lambda value: f"{value:,.0f}") for key in keys))
    note(f"{result['size']} bytes over {result['transport']}; medians of {len(result['rounds'])} interleaved rounds")
    if "keys" in result:
        # `of_without` has each figure with keys, divided by the same figure without keys.
        parts = ", ".join(f"{name} {part:.2f}" for name, part in result["keys"]["of_without"].items())
        note(f"with keys, of the same without (cpu_us: processor time of all processes): {parts}")
