"""The cluster-wide debug commands `stacks --all`, `profile` and `trace`, and the printing of black boxes.

A black box is a snapshot of a node's stacks, memory use and recent spans, which other members hold.
"""

import collections
import contextlib
import json
import os
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import click

from fdn.cli.cluster_queries import echo, format_clock, format_milliseconds, note_missing, print_frames, request_cluster
from fdn.cli.completers import complete_members
from fdn.cli.connection import connected, find_member, members_of
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, UserPath, cluster_options, duration
from fdn.cli.output import Output, Printer, note, printable
from fdn.errors import BadRequest, Denied, Error, NotFound, Unreachable

__all__ = ("print_all_stacks", "print_black_box", "profile", "trace")

_POLL_S: Final = 0.2
_FRAMES_SHOWN: Final = 12


def _parse_duration(text: str) -> float:
    seconds = duration(text)
    if not 0 < seconds <= 600:
        raise click.BadParameter("expected a duration above 0, and at most 10m")
    return seconds


_for_option = click.option(
    "--for", "for_s", type=_parse_duration, default="10s", metavar="DURATION", help="How long to record (default 10s)."
)


def print_all_stacks(invocation: Invocation) -> None:
    """Print the folded stacks of all members. Without `-o wide`, an idle stack takes one line."""
    with connected(invocation) as client:
        reply = request_cluster(client, "fdn.debug.stacks")
    note_missing(reply)
    if invocation.is_json:
        invocation.emit(reply["stacks"])
        return
    for stack in reply["stacks"]:
        nodes = ", ".join(f"{node} ({count})" for node, count in stack["nodes"].items())
        if stack["idle"] and invocation.output is not Output.WIDE:
            echo(f"{_format_count(stack)} on {nodes}: idle in {stack['frames'][-1]['function']}")
        else:
            echo(f"{_format_count(stack)} on {nodes}")
            # The innermost frames come last. Without `-o wide`, only those are shown.
            print_frames(stack["frames"][0 if invocation.output is Output.WIDE else -_FRAMES_SHOWN :])
            echo("")


def print_black_box(box: Mapping[str, Any]) -> None:
    """Print one black box from a reply to `fdn.blackbox.get`."""
    echo("", f"black box of {box['name']} at {format_clock(box['at'])}, held by {', '.join(box['held_by'])}")
    # Pairs of time and bytes, oldest first.
    if curve := box["memory"]:
        sizes = " ".join(f"{size / 2**20:.0f}" for _, size in curve)
        echo(f"memory in MiB over the last {box['at'] - curve[0][0]:.0f} s: {sizes}")
    for stack in box["stacks"]:
        echo(_format_count(stack))
        print_frames(stack["frames"])
    if not box["stacks"]:
        echo("stacks: all threads and tasks were idle")
    echo("last slow or failed spans:" + ("" if box["spans"] else " none"))
    for span in box["spans"]:
        echo(f"  {_call_line(span, span['activity'] + ' ' + span['target'])}")


@examples("fdn debug profile --all --for 10s", "fdn debug profile n2 --file n2.folded")
@click.command("profile")
@cluster_options
@_for_option
@click.option("--all", "everywhere", is_flag=True, help="Profile all members.")
@click.option("--file", type=UserPath(dir_okay=False), help="The SVG to write; *.folded takes collapsed stacks.")
@click.option("--rate", type=click.IntRange(1, 1000), default=100, help="Samples a second (default 100).")
@click.option("--idle", is_flag=True, help="Include the threads that wait for work.")
@click.argument("nodes", metavar="[NODE]...", nargs=-1, shell_complete=complete_members)
@click.pass_obj
def profile(invocation: Invocation, /, nodes: tuple[str, ...], everywhere: bool, file: str | None, **how: Any) -> None:
    """Sample the threads of nodes, and write one flame graph.

    Without NODE or --all, profile the node that answers. The default file is profile-TIME.svg in this folder.
    """
    from fdn.services.debug.profile import flame_graph

    if nodes and everywhere:
        raise click.UsageError("give either NODE or --all")
    path = Path(file or time.strftime("profile-%Y%m%d-%H%M%S.svg"))
    if not os.access(path if os.path.exists(path) else f"{path.parent}/.", os.W_OK):
        raise BadRequest(f"{path} cannot be written", hint="give --file in a folder that exists and is writable")
    with connected(invocation) as client:
        members = members_of(client)
        # None selects all members. Without NODE, the connected node is chosen.
        chosen = None if everywhere else [find_member(members, it)["node"] for it in nodes or [client.node["name"]]]
        # `how` holds `for_s`, `rate` and `idle`. `extra_s` extends the client's wait beyond the time of sampling.
        reply = request_cluster(client, "fdn.debug.profile", extra_s=2 * how["for_s"], nodes=chosen, **how)
    note_missing(reply)
    if not reply["answered"]:
        raise Unreachable("no node has sent a profile", hint="`fdn members` shows their state")
    stacks, total = reply.pop("stacks"), sum(reply["samples"].values())
    title = f"{total} samples of {', '.join(reply['answered'])} in {how['for_s']:g} s"
    folded = "".join(f"{printable(stack)} {count}\n" for stack, count in stacks.items())
    path.write_text(folded if path.suffix == ".folded" else flame_graph(stacks, title), encoding="utf-8")
    leaves: collections.Counter[str] = collections.Counter()
    for stack, count in stacks.items():
        # A collapsed stack joins its frames with `;`, the innermost last.
        leaves[stack.rpartition(";")[2]] += count
    top = leaves.most_common(10)
    if invocation.is_json:
        invocation.emit({"file": str(path), "top": [{"frame": it, "samples": count} for it, count in top], **reply})
    else:
        echo(f"{path}: {title}", *(f"  {count / total:4.0%}  {frame}" for frame, count in top))
    if not total:
        note("note: all threads were idle; --idle includes them")


@examples("fdn debug trace orders.place", "fdn debug trace orders.place --max 20 --for 10s 'amount > 100' --values")
@click.command("trace")
@cluster_options
@_for_option
@click.option("--max", "calls_max", type=click.IntRange(1, 1000), default=20, help="Calls to print (default 20).")
@click.option("--values", is_flag=True, help="Print arguments and results, shortened and without secrets.")
@click.argument("target", metavar="METHOD")
@click.argument("condition", default="")
@click.pass_obj
def trace(invocation: Invocation, /, target: str, condition: str, values: bool, calls_max: int, for_s: float) -> None:
    """Print live calls of one method, on all nodes, until --max or --for is reached.

    CONDITION compares arguments or their fields with constants, joined by `and` and `or`. With keys, CONDITION and
    --values need the permission `admin values.METHOD`, and are written to the audit log.
    """
    tap_id, reported, printed = os.urandom(16).hex(), set[str](), 0
    query: dict[str, Any] = {"target": target, "calls_max": calls_max, "for_s": for_s}
    # A condition reveals values too, so it uses the request that needs the further permission.
    request = "fdn.debug.values" if values or condition else "fdn.debug.tap"
    with connected(invocation) as client:
        started = request_cluster(client, request, id=tap_id, condition=condition, values=values, **query)
        if not started["tapped"]:
            # `tapped` lists the nodes that trace the method. With none, a node's denial or failure is the likely cause.
            for node, why in started["missing"].items():
                if why["reason"] in ("denied", "failed"):
                    raise (Denied if why["reason"] == "denied" else Error)(f"{node}: {why['detail']}")
        note_missing(started)
        if not started["tapped"]:
            raise NotFound(f'no node serves the method "{target}"', hint="`fdn service ls` lists the methods")
        note(printable(f"tracing {target} on {', '.join(started['tapped'])}"))
        ends_at, is_last = time.monotonic() + for_s, False
        try:
            while printed < calls_max and not is_last:
                time.sleep(_POLL_S)
                # One more poll follows the end, to collect the last calls.
                is_last = time.monotonic() >= ends_at
                reply = request_cluster(client, "fdn.debug.tapped", id=tap_id, nodes=started["tapped"])
                note_missing(reply, reported)
                for call in sorted(reply["calls"], key=lambda call: call["at"])[: calls_max - printed]:
                    _print_call(invocation, call)
                    printed += 1
        finally:
            with contextlib.suppress(Error):  # the nodes also stop by themselves
                request_cluster(client, "fdn.debug.tapped", id=tap_id, nodes=started["tapped"], stop=True)
    note(f"{printed} of {reply['seen']} calls shown")
    if reply["incomparable"]:
        note(f"note: in {reply['incomparable']} calls, a field of the condition was absent or of another type")


def _print_call(invocation: Invocation, call: Mapping[str, Any]) -> None:
    if invocation.is_json:
        Printer(Output.NDJSON).emit(call)
    else:
        shown = [json.dumps(call[key], ensure_ascii=False) for key in ("arguments", "result") if key in call]
        echo(f"{_call_line(call, call['node'])}  {' -> '.join(shown)}".rstrip())


def _call_line(call: Mapping[str, Any], what: str) -> str:
    trace_id = f"  trace={call['trace_id']}" if call["trace_id"] else ""
    duration = format_milliseconds(call["duration_ms"])
    return f"{format_clock(call['at'])}  {what}  {duration}  {call['error'] or 'ok'}{trace_id}"


def _format_count(stack: Mapping[str, Any]) -> str:
    return f"{stack['count']} {stack['kind']}{'s' * (stack['count'] != 1)}"
