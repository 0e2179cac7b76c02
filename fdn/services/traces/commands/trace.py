"""`fdn trace`: the kept traces of slow and failed calls."""

import contextlib
import dataclasses
from collections.abc import Mapping
from typing import Any, Final, Literal

import click

from fdn.cli.cluster_queries import (
    echo,
    format_clock,
    format_milliseconds,
    format_runner,
    note_missing,
    print_frames,
    request_cluster_typed,
)
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column, Output, Printer, note
from fdn.errors import NotFound
from fdn.services.traces.requests import GetTrace, ListTraces

__all__ = ("command",)

_TIMELINE_WIDTH: Final = 24  # the width of the timeline, in characters
_LIST: Final = (
    Column("trace_id", "TRACE"),
    Column("at", show=format_clock),
    Column("duration_ms", "TOOK", show=format_milliseconds),
    Column("target"),
    Column("causes", "CAUSE"),
    Column("nodes"),
    Column("clients", is_sparse=True),
    Column("error", show=lambda error: error or "-"),
)
_WATERFALL: Final = (
    Column("span"),
    Column("node"),
    Column("calling_client", "FROM", show=lambda name: name or "-", is_sparse=True),
    Column("timeline"),
    Column("duration_ms", "TOOK", show=format_milliseconds),
    *(Column(f"{it}_ms", it.upper(), show=format_milliseconds) for it in ("transit", "queued", "waiting", "working")),
    Column("outcome"),
    Column("span_id", wide=True),
    Column("caller", wide=True),
)


@examples("fdn trace slow", "fdn trace errors", "fdn trace show 4bf92f35")
@click.group("trace")
def command() -> None:
    """Show the traces of slow and failed calls."""


def _add_list(name: str, only: Literal["", "slow", "errors"], line: str) -> None:
    """Add a subcommand that lists kept traces, with `line` as its summary."""

    @examples(f"fdn trace {name}", f"fdn trace {name} orders --limit 5 --json")
    @command.command(name, help=f"{line}\n\nTARGET selects the traces that pass through a service or method.")
    @cluster_options
    @click.option("-n", "--limit", type=click.IntRange(1, 1000), default=20, help="Traces to list (default 20).")
    @click.argument("target", default="")
    @click.pass_obj
    def listing(invocation: Invocation, /, target: str, limit: int) -> None:
        with connected(invocation) as client:
            reply = request_cluster_typed(client, ListTraces(only=only, target=target, limit=limit))
        note_missing(reply)
        if reply["skipped"]:
            note(f"note: {reply['skipped']} symptoms were above the quota (traces.kept_per_method)")
        if len(reply["traces"]) == limit:
            note(f"note: the first {limit} traces are shown; --limit shows more")
        invocation.emit(reply["traces"], *_LIST)


_add_list("ls", "", "List all kept traces, the newest first.")
_add_list("slow", "slow", "List the traces of slow calls, the slowest first.")
_add_list("errors", "errors", "List the traces of failed and retried calls, the newest first.")


@examples("fdn trace show 4bf92f35", "fdn trace show 4bf92f3577b34da6a3ce929d0e0e4736 --json")
@command.command("show")
@cluster_options
@click.option("--also", metavar="CONTEXT", multiple=True, help="Add the spans of another cluster; may be repeated.")
@click.argument("trace_id", metavar="ID")
@click.pass_obj
def show(invocation: Invocation, /, trace_id: str, also: tuple[str, ...]) -> None:
    """Show one trace: waterfall, critical path, and the failing frame of each hop.

    ID is a trace id, a traceparent header, or the first digits of a kept trace. The timeline draws the critical path
    with #. QUEUED is time in the mailbox, WAITING is time in further calls, and WORKING is the handler's own time.
    """
    with connected(invocation) as client:
        trace = request_cluster_typed(client, GetTrace(trace_id=trace_id, records=bool(also)))
    note_missing(trace)
    if also:
        _add_clusters(invocation, trace, also)
    if trace["truncated"]:
        note("note: the trace is truncated (traces.trace_spans_max)")
    if invocation.is_json:
        invocation.emit(trace)
        return
    # It is a divisor, so it must not be 0.
    total_ms = trace["duration_ms"] or 1.0
    echo(f"trace {trace['trace_id']} at {format_clock(trace['at'])}: {format_milliseconds(trace['duration_ms'])}", "")
    invocation.emit([_waterfall_row(span, total_ms) for span in trace["spans"]], *_WATERFALL)
    echo("", "critical path, the largest share first:")
    for hop in trace["critical_path"][:10]:
        own_ms = hop["critical_ms"]
        echo(f"  {own_ms / total_ms:4.0%}  {format_milliseconds(own_ms):>9}  {hop['target']} on {format_runner(hop)}")
    for failure in trace["failures"]:
        echo("", f"{failure['target']} on {format_runner(failure)}: {failure['type']}: {failure['message']}")
        print_frames([failure] if failure["file"] else [])


@examples("fdn trace export", "fdn trace export 4bf92f35")
@command.command("export")
@cluster_options
@click.argument("trace_ids", metavar="[ID]...", nargs=-1)
@click.pass_obj
def export(invocation: Invocation, /, trace_ids: tuple[str, ...]) -> None:
    """Print traces as OTLP/JSON. Without an ID, print the newest 100 kept traces."""
    from fdn.services.traces.otlp import to_otlp

    reported: set[str] = set()
    with connected(invocation) as client:
        traces = [request_cluster_typed(client, GetTrace(trace_id=each)) for each in trace_ids]
        if not trace_ids:
            kept = request_cluster_typed(client, ListTraces(limit=100))
            note_missing(kept, reported)
            if len(kept["traces"]) == 100:
                note("note: the newest 100 traces are exported; name further traces by their ids")
            for row in kept["traces"]:
                with contextlib.suppress(NotFound):  # a newer trace has replaced it
                    traces.append(
                        request_cluster_typed(client, GetTrace(trace_id=row["trace_id"], nodes=kept["answered"]))
                    )
    for trace in traces:
        note_missing(trace, reported)
    Printer(invocation.output if invocation.is_json else Output.JSON).emit(to_otlp(traces))


def _add_clusters(invocation: Invocation, trace: dict[str, Any], contexts: tuple[str, ...]) -> None:
    """Assemble the trace again with the records of other clusters, each queried with its own context's key."""
    import msgspec

    from fdn.services.traces.tree import SpanRecord, assemble

    records = msgspec.convert(trace.pop("records"), list[SpanRecord])
    # Drop the `FDN_` variables, so that each context alone selects its cluster and key.
    env = {name: value for name, value in invocation.env.items() if not name.startswith("FDN_")}
    for context in contexts:
        with connected(dataclasses.replace(invocation, context=context, join=(), env=env)) as client:
            try:
                other = request_cluster_typed(client, GetTrace(trace_id=trace["trace_id"], records=True))
            except NotFound:
                note(f"note: {context} has no span of this trace")
                continue
        note_missing(other)
        trace["truncated"] |= other["truncated"]
        known = {(it.span_id, it.call_id, it.activity) for it in records}
        records += [
            msgspec.structs.replace(it, node=f"{context}/{it.node}", peer=it.peer and f"{context}/{it.peer}")
            for it in msgspec.convert(other["records"], list[SpanRecord])
            if (it.span_id, it.call_id, it.activity) not in known
        ]
    trace.update(assemble(records))


def _waterfall_row(span: Mapping[str, Any], total_ms: float) -> dict[str, Any]:
    # The bar's offset in characters. The format below pads or cuts the timeline to its width.
    start = min(_TIMELINE_WIDTH - 1, int(span["start_ms"] / total_ms * _TIMELINE_WIDTH))
    bar = ("#" if span["critical_ms"] else "-") * max(1, round(span["duration_ms"] / total_ms * _TIMELINE_WIDTH))
    kind = "" if span["kind"] == "call" else f" ({span['kind']})"
    outcome = span["error"]["type"] if span["error"] else span.get("note") or "ok"
    return {
        **span,
        "node": format_runner(span),
        "span": "  " * min(span["depth"], 20) + span["target"] + kind,
        "timeline": f"|{' ' * start + bar:<{_TIMELINE_WIDTH}.{_TIMELINE_WIDTH}}|",
        "outcome": outcome + ("" if span["recorded"] or span.get("note") else " (caller only)"),
    }
