"""`fdn errors`: the cluster's errors, grouped by exception type and place."""

from typing import TYPE_CHECKING, Any, Final

import click

from fdn.cli.cluster_queries import echo, format_clock, note_missing, request_cluster_typed
from fdn.cli.connection import connected, send_request
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column, note
from fdn.errors import NotFound
from fdn.services.traces.requests import ListErrors

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = ("command",)

_LINES_AROUND: Final = 4
_COLUMNS: Final = (
    Column("count"),
    Column("type", "ERROR"),
    Column("place"),
    Column("target"),
    Column("nodes"),
    Column("clients", is_sparse=True),
    Column("first_at", "FIRST", show=format_clock),
    Column("last_at", "LAST", show=format_clock),
    Column("trace_id", "TRACE"),
    Column("message", "LAST MESSAGE"),
    Column("code", wide=True),
    Column("digest", wide=True),
    Column("deployment", wide=True, show=lambda deployment: _describe_deployment(deployment)),
)


@examples("fdn errors", "fdn errors orders --json", "fdn errors orders --source")
@click.command("errors")
@cluster_options
@click.option("-n", "--limit", type=click.IntRange(1, 1000), default=100, help="Groups to list (default 100).")
@click.option("--source", is_flag=True, help="Show the source that ran, and the deployment that brought it.")
@click.argument("target", default="")
@click.pass_obj
def command(invocation: Invocation, /, target: str, limit: int, source: bool) -> None:
    """List the cluster's errors, grouped by exception and place.

    The most recent group comes first. TARGET selects a service or method. `fdn trace show` opens a group's trace.
    """
    with connected(invocation) as client:
        reply = request_cluster_typed(client, ListErrors(target=target, limit=limit))
        for group in reply["groups"] if source else ():
            group["source"] = _source(client, group)
    note_missing(reply)
    if len(reply["groups"]) == limit:
        note(f"note: the first {limit} groups are shown; --limit shows more")
    for group in reply["groups"]:
        group["place"] = f"{group['file'].rpartition('/')[2]}:{group['line']}" if group["file"] else None
    if not source or invocation.is_json or not reply["groups"]:
        invocation.emit(reply["groups"], *_COLUMNS)
        return
    for group in reply["groups"]:
        where = f"{group['target']} on {', '.join([*group['nodes'], *group.get('clients', ())])}"
        echo(f"{group['type']}: {group['message']} (count {group['count']}, {where})")
        echo(f"  deployment {_describe_deployment(group.get('deployment'))}")
        if group["file"]:
            echo(f"  {group.get('module') or group['file']}:{group['line']} {group.get('digest', '')}".rstrip())
        for number, line in group["source"]:
            echo(f"  {'>' if number == group['line'] else ' '}{number:5}  {line}".expandtabs().rstrip())


def _source(client: "Client", group: dict[str, Any]) -> list[tuple[int, str]]:
    """Return the numbered lines around a group's place, in the version that failed last."""
    from fdn.services.code.requests import GetSource

    alone = [(group["line"], group["code"])] if group["code"] else []
    if not group.get("digest"):
        return alone
    try:
        found = send_request(
            client, GetSource(group["module"], group["digest"], wait_s=min(client.timeout / 4, 600.0))
        ).rows
    except NotFound:  # the node has stopped since
        return alone
    lines = enumerate(found[0].text.split("\n"), 1) if found and found[0].is_exact else ()
    return [each for each in lines if abs(each[0] - group["line"]) <= _LINES_AROUND] or alone


def _describe_deployment(deployment: dict[str, Any] | None) -> str:
    """Describe a deployment in one line."""
    if deployment is None:
        return "unknown"
    replaced = f", replacing {deployment['replaced']}" if deployment["replaced"] else ""
    return f"{deployment['code']} at {format_clock(deployment['at'])} on {deployment['node']}{replaced}".lstrip()
