"""`fdn stream`: declare durable streams, and read their events."""

import itertools
import sys
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

import click

from fdn.cli.call_payloads import write_value
from fdn.cli.cluster_queries import echo, format_clock
from fdn.cli.confirmation import confirm
from fdn.cli.connection import connected, send_request
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, cluster_options, stacked
from fdn.cli.output import Column, Output, Printer, json_text, note
from fdn.cli.time_options import time_option
from fdn.errors import NoQuorum, NotFound
from fdn.services.streams.commands.groups import GROUP_COLUMNS, consumer, dead, event_record, groups_of
from fdn.services.streams.commands.match import command as match
from fdn.services.streams.consumers.requests import (
    FindStreams,
)
from fdn.services.streams.requests import (
    CreateStream,
    DeleteStream,
    DescribeStream,
    PurgeStream,
    RecoverStream,
    UpdateStream,
)
from fdn.system_requests.typed import plain
from fdn.values.units import format_duration, format_size

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = ("command",)

_Command = TypeVar("_Command", bound=Callable[..., Any])
# a `keep` of 100 years or more is shown as `forever`, as is 0
_FOREVER_S: Final = 36_500 * 86_400
_SOON_S: Final = 60.0  # an event that a change removes within this time counts as removed by it
_COLUMNS: Final = (
    Column("name"),
    Column("subjects"),
    Column("events"),
    Column("bytes", show=format_size),
    Column("first", wide=True),
    Column("last"),
    Column("keep", show=lambda seconds: format_duration(seconds) if 0 < seconds < _FOREVER_S else "forever"),
    Column("events_max", wide=True, show=lambda count: str(count or "-")),
    Column("bytes_max", wide=True, show=lambda size: format_size(size) if size else "-"),
    Column("dedup_window", wide=True, show=format_duration),
    Column("copies", wide=True, show=lambda count: str(count or "up to 3")),
    Column("leader"),
    Column("holders"),
    Column("epoch", wide=True),
    Column("behind", wide=True),
    Column("problem", show=lambda text: text or "-"),
)


@examples(
    "fdn stream create orders --subjects 'orders.>' --copies 3 --keep 7d",
    "fdn stream replay orders --since 2h",
    "fdn stream dead ls",
)
@click.group("stream", commands=[consumer, dead, match])
def command() -> None:
    """Manage durable streams, their consumers and dead letters."""


def _declaration(function: _Command) -> _Command:
    """Add the options and arguments that `create` and `update` share."""
    return stacked(
        function,
        click.option("--subjects", "--subject", metavar="PATTERN", multiple=True, help="Repeat it, or use commas."),
        click.option("--copies", "--replicas", type=int, help="Nodes that store it (up to 3 for a new stream)."),
        click.option("--keep", "--max-age", metavar="DURATION", help="Remove older events (7d for a new stream)."),
        click.option("--events-max", "--max-msgs", type=int, help="Remove the oldest events beyond this count."),
        click.option("--bytes-max", "--max-bytes", metavar="SIZE", help="Remove the oldest events beyond this size."),
        click.option("--dedup-window", "--dupe-window", metavar="DURATION", help="Time in which an id is stored once."),
        click.argument("name"),
        click.argument("more", metavar="[SUBJECT]...", nargs=-1),
    )


def _fields(subjects: tuple[str, ...], more: tuple[str, ...], **limits: Any) -> dict[str, Any]:
    """Return the stream settings that the command line states. `more` holds the subjects given as arguments."""
    patterns = [each for text in (*subjects, *more) for each in text.replace(",", " ").split() or [text]]
    fields = {name: value for name, value in {"subjects": patterns or None, **limits}.items() if value is not None}
    _limits(fields)  # the error for a wrong limit names its flag
    return fields


def _limits(fields: dict[str, Any]) -> dict[str, float]:
    """Check the stated limits as the settings file would, and return them as numbers."""
    from fdn.settings.config_file import checked_value

    names = fields.keys() & {"keep", "dedup_window", "events_max", "bytes_max"}
    flags = {name: f"--{name.replace('_', '-')}" for name in names}
    return {name: cast(float, checked_value(f"streams.NAME.{name}", fields[name], flags[name])) for name in names}


def _exceeded_limit(client: "Client", name: str, fields: dict[str, Any]) -> str:
    """Describe the stored events that the new limits would remove, or return an empty string."""
    stream, limits = send_request(client, DescribeStream(name)), _limits(fields)
    if 0 < limits.get("events_max", 0) < stream.events:
        return f"{stream.events - limits['events_max']} of its {stream.events} events"
    if 0 < limits.get("bytes_max", 0) < stream.bytes:
        return f"its oldest events, from {format_size(stream.bytes)} to {format_size(int(limits['bytes_max']))}"
    if 0 < (keep_s := limits.get("keep", 0)) < (stream.keep or _FOREVER_S):
        oldest = next(client.replay(stream=name), None)
        if oldest is not None and oldest.at + keep_s < time.time() + _SOON_S:
            return f"its events that are older than {format_duration(keep_s)}"
    return ""


@examples("fdn stream create orders", "fdn stream create audit --subjects 'login.*,logout.*' --keep 90d --copies 3")
@command.command("create")
@cluster_options
@_declaration
@click.pass_obj
def create(invocation: Invocation, /, name: str, **given: Any) -> None:
    """Create a stream. Without subjects, it stores NAME.>."""
    with connected(invocation) as client:
        made = send_request(client, CreateStream(name, {"subjects": [f"{name}.>"], **_fields(**given)}))
    invocation.emit(made, *_COLUMNS)


@examples("fdn stream update orders --keep 30d", "fdn stream update orders --copies 5")
@command.command("update")
@cluster_options
@click.option("--yes", "-y", "--force", "-f", is_flag=True, help="Do not ask for confirmation.")
@_declaration
@click.pass_obj
def update(invocation: Invocation, /, name: str, yes: bool, **given: Any) -> None:
    """Change a stream's subjects, copies or retention.

    At a terminal, the command asks before a lower limit removes stored events.
    """
    fields = _fields(**given)
    with connected(invocation) as client:
        if not yes and sys.stdin.isatty() and (lost := _exceeded_limit(client, name, fields)):
            confirm(f"Stream {name} will lose {lost}. Go on?", yes)
        invocation.emit(send_request(client, UpdateStream(name, fields)), *_COLUMNS)


@examples("fdn stream ls", "fdn stream ls -o wide")
@command.command("ls")
@cluster_options
@click.pass_obj
def ls(invocation: Invocation, /) -> None:
    """List the streams."""
    with connected(invocation) as client:
        invocation.emit(client.streams.list(), *_COLUMNS)


@examples("fdn stream info orders", "fdn stream info orders --json")
@command.command("info")
@cluster_options
@click.argument("name")
@click.pass_obj
def info(invocation: Invocation, /, name: str) -> None:
    """Show a stream's settings, copies and consumer groups."""
    with connected(invocation) as client:
        found = send_request(client, DescribeStream(name))
        groups = list(groups_of(client, [name], partial=True))
    invocation.emit({**plain(found), "groups": groups}, *_COLUMNS)
    if groups and not invocation.is_json:
        echo("")
        # Without the column `stream`.
        invocation.emit(groups, *GROUP_COLUMNS[1:])


@examples("fdn stream rm orders", "fdn stream rm orders --yes")
@command.command("rm")
@cluster_options
@click.option("--yes", "-y", "--force", "-f", is_flag=True, help="Do not ask for confirmation.")
@click.argument("name")
@click.pass_obj
def rm(invocation: Invocation, /, name: str, yes: bool) -> None:
    """Delete a stream with its events, groups and dead letters."""
    with connected(invocation) as client:
        confirm(f"Delete stream {name} with all its events?", yes)
        send_request(client, DeleteStream(name))
    invocation.emit({"name": name, "deleted": True})


@examples("fdn stream purge orders", "fdn stream purge orders --yes")
@command.command("purge")
@cluster_options
@click.option("--yes", "-y", "--force", "-f", is_flag=True, help="Do not ask for confirmation.")
@click.argument("name")
@click.pass_obj
def purge(invocation: Invocation, /, name: str, yes: bool) -> None:
    """Remove a stream's events. Its groups and dead letters stay."""
    with connected(invocation) as client:
        confirm(f"Remove all events of stream {name}?", yes)
        invocation.emit(send_request(client, PurgeStream(name)), *_COLUMNS)


@examples("fdn stream recover orders", "fdn stream recover '*' --yes")
@command.command("recover")
@cluster_options
@click.option("--yes", "-y", "--force", "-f", is_flag=True, help="Do not ask for confirmation.")
@click.argument("name")
@click.pass_obj
def recover(invocation: Invocation, /, name: str, yes: bool) -> int:
    """Continue a stream after the permanent loss of most copies.

    A stream with a majority of its copies stays unchanged. NAME `*` recovers every stream that has a running copy,
    and exits with 9 if a stream has none. Start all surviving nodes first.
    """
    with connected(invocation) as client:
        which = "each stream" if name == "*" else f"stream {name}"
        confirm(f"Give up the events that only the unavailable copies of {which} hold?", yes)
        if name != "*":
            invocation.emit(send_request(client, RecoverStream(name)), *_COLUMNS)
            return ExitCode.OK
        rows, status = [], ExitCode.OK
        for stream in client.streams.list():
            try:
                rows.append(send_request(client, RecoverStream(stream.name)))
            except NoQuorum as error:
                note(f"stream {stream.name} is not recovered: {error.message}")
                status = ExitCode.DEGRADED
    invocation.emit(rows, *_COLUMNS)
    return status


@examples("fdn stream get orders 4711", "fdn stream get orders 4711 --json")
@command.command("get")
@cluster_options
@click.argument("name")
@click.argument("sequence", type=click.IntRange(1, 2**62))
@click.pass_obj
def get(invocation: Invocation, /, name: str, sequence: int) -> None:
    """Show one stored event."""
    with connected(invocation) as client:
        event = next(client.replay(stream=name, from_sequence=sequence), None)
    if event is None:
        raise NotFound(f"stream {name} has no event {sequence}", hint=f"`fdn stream info {name}` shows the last one")
    invocation.emit(event_record(event) | ({} if invocation.is_json else {"at": format_clock(event.at)}))


@examples(
    "fdn stream replay orders --since 2h",
    "fdn stream replay 'orders.*.created' --from-sequence 4711 --json",
    "fdn stream replay orders --since 2030-01-31T12:00 --speed 1 --follow",
)
@command.command("replay")
@cluster_options
@time_option("--since")
@time_option("--until")
@click.option("--from-sequence", type=click.IntRange(1, 2**62), metavar="N", help="Start at this sequence number.")
@click.option("--speed", type=float, help="1 keeps the original pauses, and 10 is ten times as fast.")
@click.option("--follow", "-f", is_flag=True, help="Go on with new events, until Ctrl-C.")
@click.option("--count", type=click.IntRange(min=1), help="Exit after this number of events.")
@click.option("--raw", is_flag=True, help="Print only the payload: text without quotes, bytes as they are.")
@click.argument("source", metavar="STREAM|PATTERN")
@click.pass_obj
def replay(invocation: Invocation, /, source: str, count: int | None, raw: bool, **options: Any) -> None:
    """Print stored events. With --json, each event is one line."""
    with connected(invocation, reconnect=True) as client:
        # `source` is a stream's name only if it is neither dotted nor a wildcard, and such a stream exists.
        is_name = "." not in source and source not in "*>" and source in send_request(client, FindStreams(">"))
        events = client.replay(stream=source, **options) if is_name else client.replay(source, **options)
        for event in map(event_record, itertools.islice(events, count)):
            if raw:
                write_value(invocation, event["payload"], raw=True)
            elif invocation.is_json:
                Printer(Output.NDJSON).emit(event)
            else:
                payload = json_text(event["payload"])
                echo(
                    f"{event['stream']}/{event['sequence']}  {format_clock(event['at'])}  {event['subject']}  {payload}"
                )
