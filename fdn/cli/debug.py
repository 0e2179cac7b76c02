"""`fdn debug`: inspects a running node, and decodes wire bytes."""

import binascii
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import click

from fdn.cli.call_payloads import read_body
from fdn.cli.cluster_queries import echo, print_frames
from fdn.cli.completers import complete_members
from fdn.cli.connection import node_client, send_request
from fdn.cli.debug_cluster import print_all_stacks, profile, trace
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.input_files import text_of
from fdn.cli.options import Invocation, cluster_options, output_options
from fdn.cli.output import note
from fdn.errors import NotFound

__all__ = ("command",)

_node_argument = click.argument("node", required=False, shell_complete=complete_members)
_SHOWN_MAX: Final = 400  # characters of a value in the text output


@examples("fdn debug stacks n2", "fdn debug loop n2", "fdn debug frames 01919605a00000c0c0")
@click.group("debug")
def command() -> None:
    """Inspect running nodes, and decode wire frames."""


command.add_command(profile)
command.add_command(trace)


@examples("fdn debug stacks", "fdn debug stacks --all", "fdn debug stacks n2 --json")
@command.command("stacks")
@cluster_options
@click.option("--all", "everywhere", is_flag=True, help="Threads and tasks of all members, with equal stacks folded.")
@_node_argument
@click.pass_obj
def stacks(invocation: Invocation, /, node: str | None, everywhere: bool) -> None:
    """Show the Python stacks of the node that answers, or of the member named NODE.

    The innermost frame comes last. The control plane answers even while user code is blocked. Only C code that holds
    the GIL delays it.
    """
    from fdn.runtime.diagnostics.inspection import FRAMES_MAX, THREADS_MAX

    if everywhere:
        if node:
            raise click.UsageError("give either NODE or --all")
        print_all_stacks(invocation)
        return
    with node_client(invocation, node) as client:
        rows = send_request(client, "fdn.node.stacks")
    if len(rows) >= THREADS_MAX or any(len(row["frames"]) >= FRAMES_MAX for row in rows):
        note(f"note: at most {THREADS_MAX} threads are shown, each with its innermost {FRAMES_MAX} frames")
    if invocation.is_json:
        invocation.emit(rows)
        return
    for row in rows:
        echo(f"thread {row['thread'] or '?'} ({row['ident']}{', daemon' if row['daemon'] else ''})")
        print_frames(row["frames"])


@examples("fdn debug loop", "fdn debug loop n2 --json")
@command.command("loop")
@cluster_options
@_node_argument
@click.pass_obj
def loop(invocation: Invocation, /, node: str | None) -> None:
    """Show the lag, timers and waiting tasks of a node's event loop.

    The command also works while the loop is blocked. The last line of WHERE then shows the blocking code.
    """
    with node_client(invocation, node) as client:
        report = send_request(client, "fdn.node.loop")
    if invocation.is_json:
        invocation.emit(report)
        return
    echo(
        f"state   {report['state']}",
        f"lag     {report['lag_ms']:g} ms now, {report['lag_worst_ms']:g} ms at worst",
        f"where   {report['where']}",
        f"ready   {_or_unknown(report['ready'])}",
        f"timers  {_or_unknown(report['timers'])}",
        f"tasks   {report['tasks']}",
    )
    for task in report["shown"]:
        waits = f", waits for {task['waits_for']}" if task["waits_for"] else ""
        echo(
            f"task {task['name']}: {task['coroutine']}{waits}",
            *(f"  {_format_location(frame)}" for frame in task["frames"]),
        )
    if report["tasks"] > len(report["shown"]):
        note(f"note: {len(report['shown'])} of {report['tasks']} tasks are shown")


@examples(
    "fdn debug frames 01919605a00000c0c0",
    "fdn debug frames @capture.hex --json",
    "fdn debug frames @tests/interop/vectors.json --vector 'hello client'",
)
@command.command("frames")
@output_options
@click.option("--bytes", "raw", is_flag=True, help="FRAMES is one frame as it is, not hex digits.")
@click.option(
    "--vector", "name", metavar="NAME", help="FRAMES is a file of golden vectors: decode the one of this name."
)
@click.argument("frames")
@click.pass_obj
def frames(invocation: Invocation, /, frames: str, raw: bool, name: str | None) -> int:
    """Decode wire frames, and locate their errors.

    FRAMES are batch frames in hex, one a line; white space and colons inside one do not matter. @FILE reads them from
    a file, - from standard input. Exit status 9 when something is wrong with one.
    """
    from fdn.cli.frame_decoder import explain_frame

    content = read_body(frames, raw=True)
    source = "standard input" if frames == "-" else frames[1:] if frames.startswith("@") else "FRAMES"
    decoded = [explain_frame(frame) for frame in ([content] if raw else _parse_frames(text_of(content, source), name))]
    if invocation.is_json:
        invocation.emit([_to_jsonable(frame) for frame in decoded])
    else:
        for frame in decoded:
            echo(*_frame_lines(frame))
    good = all(not part["problems"] for frame in decoded for part in (frame, *frame["envelopes"]))
    return ExitCode.OK if good else ExitCode.DEGRADED


def _parse_frames(text: str, name: str | None) -> Iterator[bytes]:
    """Yield the frames in `text`: one for each line of hex digits, or the golden vector called `name`."""
    if name is not None:
        yield from _vector(text, name)
        return
    lines = [line for line in text.splitlines() if line.strip()]
    if not lines:
        raise click.BadParameter("the input has no frame", param_hint="FRAMES")
    for number, line in enumerate(lines, start=1):
        # Accept the usual notations: drop white space, colons, and the prefixes of hex bytes.
        digits = re.sub(r"[\s:]|\\x|0x", "", line)
        try:
            yield binascii.unhexlify(digits)
        except ValueError as error:
            raise click.BadParameter(f"line {number} is not a frame in hex: {error}", param_hint="FRAMES") from None


def _vector(text: str, name: str) -> Iterator[bytes]:
    try:
        tree = json.loads(text)
        # The file lists valid frames under `batches`, and invalid ones under `refused`.
        vectors = {vector["name"]: vector["hex"] for vector in (*tree["batches"], *tree["refused"])}
    except (ValueError, LookupError, TypeError) as error:
        raise click.BadParameter(f"the input is not a file of golden vectors: {error}", param_hint="FRAMES") from None
    if name not in vectors:
        raise NotFound(f'there is no vector "{name}"', hint=f"there are {', '.join(vectors)}")
    yield bytes.fromhex(vectors[name])


def _frame_lines(decoded: Mapping[str, Any]) -> Iterator[str]:
    yield f"frame of {decoded['bytes']} bytes, {len(decoded['envelopes'])} envelopes read"
    for envelope in decoded["envelopes"]:
        kind = f"{envelope.get('kind_name', '?')} ({envelope.get('kind', '?')})"
        yield f"  at {envelope['at']}, {envelope['bytes']} bytes: {kind}"
        for key in ("to", "id", "deadline_ms", "meta", "body"):
            if envelope.get(key) not in ("", 0, None):
                shown = repr(envelope[key])
                yield f"    {key:<11}  {shown if len(shown) <= _SHOWN_MAX else shown[:_SHOWN_MAX] + '...'}"
        yield from _problem_lines(envelope["problems"], "    ")
    yield from _problem_lines(decoded["problems"], "  ")


def _problem_lines(problems: Sequence[Mapping[str, Any]], indent: str) -> Iterator[str]:
    for problem in problems:
        yield f"{indent}wrong at {problem['at']}: {problem['what']}"


def _to_jsonable(value: Any) -> Any:
    """Convert a decoded value for JSON: bytes become hex, and map keys become text."""
    match value:
        case bytes():
            return {"hex": value.hex()}
        case dict():
            return {str(key): _to_jsonable(item) for key, item in value.items()}
        case list() | tuple():
            return [_to_jsonable(item) for item in value]
        case str():
            return value.encode("utf-8", "replace").decode()  # replaces the surrogates of invalid UTF-8
        case None | bool() | int() | float():
            return value
    return repr(value)


def _format_location(frame: Mapping[str, Any]) -> str:
    return f"{frame['function']}  {frame['file']}:{frame['line']}"


def _or_unknown(count: int | None) -> str:
    return "not told" if count is None else str(count)
