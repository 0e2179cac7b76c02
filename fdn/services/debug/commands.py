"""`fdn logs`: the last log lines of the cluster's nodes."""

import contextlib
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import click

from fdn.cli.cluster_queries import echo, format_clock, note_missing, request_cluster
from fdn.cli.completers import complete_members
from fdn.cli.connection import connected, members_of, send_request
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Output, Printer, note
from fdn.cli.watch_loop import retry_read
from fdn.errors import NotFound, Unreachable

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = ("command",)

_LEVELS: Final = {"debug": 0, "info": 20, "warn": 30, "warning": 30, "error": 40, "critical": 50}
_LINES_MAX: Final = 2000
_POLL_S: Final = 0.5


@examples("fdn logs", "fdn logs n2 --tail 20", "fdn logs orders --follow --level warning")
@click.command("logs")
@cluster_options
@click.option("-f", "--follow", is_flag=True, help="Print new lines until Ctrl-C.")
@click.option("--level", type=click.Choice(list(_LEVELS), case_sensitive=False), default="debug", help="Lowest level.")
@click.option("-n", "--tail", type=click.IntRange(0, _LINES_MAX), default=100, help="Lines to print (default 100).")
@click.option("--trace", "trace_id", metavar="ID", default="", help="Print only the lines of this trace.")
@click.argument("name", metavar="[NODE|SERVICE]", default="", shell_complete=complete_members)
@click.pass_obj
def command(invocation: Invocation, /, name: str, follow: bool, level: str, tail: int, trace_id: str) -> None:
    """Print the last log lines of the cluster, a node or a service.

    Each node holds its last lines in memory. A line that a handler logs has the service's name and the trace id.
    """
    reported: set[str] = set()
    with connected(invocation, reconnect=follow) as client:
        query = {"level": _LEVELS[level], "trace_id": trace_id.strip().lower(), **_selection(client, name)}
        reply = request_cluster(client, "fdn.debug.logs", limit=tail, **query)
        note_missing(reply, reported)
        if not follow:
            if not reply["answered"]:
                raise Unreachable(f"{name or 'no node'} did not answer", hint="`fdn why NODE` shows its last minutes")
            (invocation.emit if invocation.is_json else _print)(reply["lines"])
            return
        emit = Printer(Output.NDJSON).emit if invocation.is_json else _print
        with contextlib.suppress(KeyboardInterrupt):
            emit(reply["lines"])
            while True:
                time.sleep(_POLL_S)
                query["cursor"] = reply["cursor"]
                reply = retry_read(lambda: request_cluster(client, "fdn.debug.logs", limit=_LINES_MAX, **query))
                note_missing(reply, reported)
                if reply["skipped"]:
                    note(f"note: up to {reply['skipped']} lines were skipped; raise debug.log_lines_max")
                emit(reply["lines"])


def _selection(client: "Client", name: str) -> dict[str, Any]:
    """Return the query fields that select the logs of the member or service `name`, or of all nodes."""
    if not name:
        return {}
    if any(name in (member["name"], member["node"]) for member in members_of(client)):
        return {"nodes": [name]}
    if any(row["service"] == name for row in send_request(client, "fdn.node.services")):
        return {"service": name}
    raise NotFound(f'no member or service is named "{name}"', hint="`fdn members` and `fdn service ls` list them")


def _print(lines: Sequence[Mapping[str, Any]]) -> None:
    for line in lines:
        first, *rest = line["message"].expandtabs().split("\n")
        source = "/".join(filter(None, (line["node"], line["service"])))
        trace = f"  trace={line['trace_id']}" if line["trace_id"] else ""
        echo(f"{format_clock(line['at'])} {source} {line['level']:<7} {line['logger']}: {first}{trace}")
        echo(*(f"    {each}" for each in rest))
