"""Cluster-wide queries for commands, and formatting that their replies share.

The command sends one request to the connected node, which gathers the replies of all members (scatter-gather). The
combined reply lists the members that did not reply under `missing`.
"""

import datetime
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

import click

from fdn.cli.output import note, printable

if TYPE_CHECKING:
    from fdn.sync import Client
    from fdn.system_requests.typed import A, Request

__all__ = (
    "echo",
    "format_clock",
    "format_milliseconds",
    "format_runner",
    "note_missing",
    "print_frames",
    "request_cluster",
    "request_cluster_typed",
)


def request_cluster(client: "Client", request: str, /, *, extra_s: float = 0.0, **fields: Any) -> Any:
    """Send a cluster-wide query to the connected node, and return the combined reply.

    The members get 40% of the client's timeout, so that the node can still report which of them did not reply.
    `extra_s` extends the client's own wait.
    """
    timeout_s = min(float(client.timeout), 3600.0)
    payload = {"timeout_s": timeout_s * 0.4, **fields}
    return client.call(request, payload, channel="coordination", timeout=timeout_s + extra_s)


def request_cluster_typed(client: "Client", request: "Request[A]") -> "A":
    """Send a typed request as a cluster-wide query, as `request_cluster` does, and decode the reply."""
    return request.read_reply(request_cluster(client, request.NAME, **request.to_payload()))


def note_missing(reply: Mapping[str, Any], reported: set[str] | None = None) -> None:
    """Print a note for each member that did not reply, unless it has left.

    A command that polls passes the same `reported` set each time, so that a member is reported once per outage.
    """
    for name, why in reply["missing"].items():
        if why["reason"] != "left" and name not in (reported or ()):
            note(printable(f"note: no answer from {name} ({why['reason']}): {why['detail']}"))
    if reported is not None:
        reported.clear()
        reported.update(reply["missing"])


def echo(*lines: str) -> None:
    """Print lines from the network, with their control characters made harmless."""
    for line in lines:
        click.echo(printable(line))


def print_frames(frames: Iterable[Mapping[str, Any]]) -> None:
    """Print each stack frame with its line of source."""
    for frame in frames:
        echo(f"  {frame['function']}  {frame['file']}:{frame['line']}")
        if frame["code"]:
            echo(f"      {frame['code']}")


def format_runner(row: Mapping[str, Any]) -> str:
    """Name the `client` of a row with its `node`, or else the node."""
    client = row.get("client_name") or row.get("client")
    return f"{client} via {row['node']}" if client else str(row["node"])


def format_clock(at: float) -> str:
    """Format a wall time in local time, with the date unless it is today."""
    moment = datetime.datetime.fromtimestamp(at).astimezone()
    is_today = moment.date() == datetime.datetime.now().astimezone().date()
    return moment.strftime("%H:%M:%S.%f" if is_today else "%Y-%m-%d %H:%M:%S.%f")[:-3]


def format_milliseconds(value: float) -> str:
    """Format a duration that is given in milliseconds."""
    return f"{value / 1000:.2f} s" if value >= 1000 else f"{value:.1f} ms"
