"""`fdn channel`: shows the channels of a node, with their links and traffic counters."""

from collections.abc import Sequence
from typing import Any, Final

import click

from fdn.cli.completers import node_option
from fdn.cli.connection import node_client, send_request
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column, note
from fdn.cli.watch_loop import watch_option, watch_rows
from fdn.transports.channel import Channel
from fdn.values.units import format_size

__all__ = ("command",)

_COUNTERS: Final = (
    Column("messages_sent", "SENT"),
    Column("bytes_sent", "SENT BYTES", show=format_size),
    Column("queued_messages", "QUEUED"),
    Column("queued_bytes", wide=True, show=format_size),
    Column("credit_stalls", "STALLS"),
    Column("hwm_hits", "HWM HITS", wide=True),
    Column("dropped"),
    Column("expired", wide=True),
)
_CHANNELS: Final = (
    Column("channel"),
    Column("endpoint"),
    Column("links", show=lambda links: str(len(links))),
    *_COUNTERS,
    Column("messages_received", "RECEIVED"),
    Column("bytes_received", "RECEIVED BYTES", show=format_size),
    Column("malformed", wide=True),
    Column("refused"),
)
_LINKS: Final = (
    Column("name", "TO", show=lambda name: name or "?"),
    Column("lane"),
    Column("via", show=lambda names: ", ".join(names) or "-"),
    *_COUNTERS,
    Column("superseded", wide=True),
    Column("credit_messages", "CREDIT"),
    Column("window_messages", "WINDOW"),
    Column("rtt_us", "RTT", show=lambda rtt: f"{rtt / 1000:.1f}ms"),
    Column("node", "NODE ID", wide=True),
)
_UNGOVERNED: Final = ("the control plane's own traffic is not governed",)
_WHY: Final = (Column("name", "TO", show=lambda name: name or "?"), Column("lane"), Column("why"))


@examples("fdn channel ls", "fdn channel stat data --watch")
@click.group("channel")
def command() -> None:
    """Show a node's channels and their traffic."""


@examples(
    "fdn channel ls",
    "fdn channel ls --node n2 -o wide",
    "fdn channel ls --watch --json   # a line for each channel whose counters moved",
)
@command.command("ls")
@cluster_options
@watch_option
@node_option
@click.pass_obj
def ls(invocation: Invocation, /, node: str | None, watch: bool) -> None:
    """List the channels of the node that answers.

    Send counters start when each link opens; receive counters start with the node. STALLS counts sends that waited for
    credit. REFUSED counts answers to a peer that was gone or full. A channel shows no numbers while its event loop is
    blocked.
    """
    _print(invocation, node, _CHANNELS, watch, _channels, ("channel",))


@examples(
    "fdn channel stat data",
    "fdn channel stat coordination --node n2 --json",
    "fdn channel stat events --watch",
    "fdn channel stat data --explain",
)
@command.command("stat")
@cluster_options
@watch_option
@node_option
@click.option("--explain", is_flag=True, help="Explain each link's window, batch size and lane count.")
@click.argument("channel", type=click.Choice([channel.value for channel in Channel]))
@click.pass_obj
def stat(invocation: Invocation, /, channel: str, node: str | None, watch: bool, explain: bool) -> None:
    """List the open links of one channel, with peer, lane and counters.

    CREDIT is the remaining allowance from the peer. WINDOW is the part of it that may be in flight. RTT is the round
    trip of probes; links with little traffic are not probed.
    """

    def links(client: Any) -> Sequence[dict[str, Any]]:
        (row,) = [row for row in _channels(client) if row["channel"] == channel]
        rows: Sequence[dict[str, Any]] = row.get("links", ())
        return rows

    def reasons(client: Any) -> Sequence[dict[str, Any]]:
        shown = ("node", "name", "lane")
        return [
            {**{key: link[key] for key in shown}, "why": why}
            for link in links(client)
            for why in link.get("explain", _UNGOVERNED)
        ]

    if explain:
        _print(invocation, node, _WHY, watch, reasons, ("node", "lane", "why"))
    else:
        _print(invocation, node, _LINKS, watch, links, ("node", "lane"))


def _channels(client: Any) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = send_request(client, "fdn.node.channels")
    if not all(row["answered"] for row in rows):
        note(f"note: the event loop of {client.node['name']} is blocked; its channels are omitted")
    return rows


def _print(
    invocation: Invocation, node: str | None, columns: Sequence[Column], watch: bool, fetch: Any, key: Sequence[str]
) -> None:
    """Print the rows that `fetch` returns: once, or with `watch` each change until Ctrl-C."""
    if watch:
        watch_rows(invocation, columns, lambda: node_client(invocation, node), fetch, key)
    with node_client(invocation, node) as client:
        rows = fetch(client)
    invocation.emit(rows, *columns)
