"""The command `fdn events`: the timeline of one business key or trace."""

from typing import Any, Final

import click

from fdn.cli.cluster_queries import format_clock, format_milliseconds, format_runner, note_missing
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column, json_text, jsonable, note
from fdn.cli.time_options import time_option
from fdn.errors import NotFound

__all__ = ("command",)

_COLUMNS: Final = (
    Column("at", show=format_clock),
    Column("kind"),
    Column("target"),
    Column("node"),
    Column("caller", "FROM"),
    Column("duration_ms", "TOOK", show=format_milliseconds),
    Column("trace_id", "TRACE", wide=True),
    Column("detail"),
)


@examples("fdn events story order-4711", "fdn events story 4bf92f3577b34da6a3ce929d0e0e4736")
@click.group("events")
def command() -> None:
    """Follow one business key or trace through all nodes.

    `fdn sub '>'` prints all events as they come, and `fdn stream replay STREAM` prints stored events.
    """


@examples("fdn events story order-4711", "fdn events story 4711 --since 2h --json")
@command.command("story")
@cluster_options
@time_option("--since", "7d")
@click.option(
    "-n", "--limit", type=click.IntRange(1, 10_000), default=200, help="Newest entries to show (default 200)."
)
@click.argument("key")
@click.pass_obj
def tell(invocation: Invocation, /, key: str, since: str, limit: int) -> None:
    """Show the events, calls and errors of a business key or trace, in order.

    KEY is a trace id, a header value or a subject token. In durable streams, it also matches an event's key, its id and
    any value in its payload. The story includes the whole trace of each match.
    """
    from fdn.services.streams.consumers.story import story
    from fdn.sync.blocking import at_once

    with connected(invocation) as client:
        found = at_once(story(client._port, key, since, limit))
    note_missing(found)
    if found["truncated"]:
        note("note: older entries are left out; raise --limit, or use a more specific key")
    if not found["entries"]:
        hint = "raise --since; to find calls and unstored events, send the key as a header"
        raise NotFound(f"no stored event and no recent span mentions {key!r}", hint=hint)
    rows = jsonable(found["entries"])
    invocation.emit(
        rows if invocation.is_json else [{**row, "node": format_runner(row), "detail": _detail(row)} for row in rows],
        *_COLUMNS,
    )


def _detail(row: dict[str, Any]) -> str:
    if row["kind"] != "stored":
        return str(row["error"] or row["note"] or "ok")
    payload = json_text(row["payload"])
    return f"{row['stream']}/{row['sequence']} {payload if len(payload) <= 80 else payload[:77] + '...'}"
