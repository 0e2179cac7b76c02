"""`fdn rtt`: measures the round-trip time from one node to the other members, on each channel."""

import statistics
from collections.abc import Mapping, Sequence
from typing import Any, Final

import click

from fdn.cli.completers import complete_members
from fdn.cli.connection import node_client, send_request
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column, note
from fdn.transports.channel import Channel

__all__ = ("command", "summary")

_PING_TIMEOUTS_MAX: Final = 8  # consecutive unanswered pings that fit into --timeout


def _milliseconds(us: float) -> str:
    return f"{us / 1000:.2f} ms"


_COLUMNS: Final = (
    Column("name"),
    Column("channel"),
    Column("count"),
    *(Column(f"{what}_us", what.upper(), show=_milliseconds) for what in ("min", "p50", "p99", "max")),
    Column("error", show=lambda error: error or "-"),
    Column("node", "NODE ID", wide=True),
)


@examples(
    "fdn rtt",
    "fdn rtt n2 --count 100",
    "fdn rtt --from n1 --channel data --json",
)
@click.command("rtt")
@cluster_options
@click.option(
    "--count", type=click.IntRange(1, 1000), default=10, show_default=True, help="Round trips per node and channel."
)
@click.option(
    "--channel",
    "channels",
    multiple=True,
    type=click.Choice([channel.value for channel in Channel]),
    help="Only this channel; may be repeated.",
)
@click.option(
    "--from",
    "origin",
    metavar="NAME",
    shell_complete=complete_members,
    help="The member that measures, in place of the one that answers.",
)
@click.argument("node", required=False, shell_complete=complete_members)
@click.pass_obj
def command(
    invocation: Invocation, /, node: str | None, count: int, channels: tuple[str, ...], origin: str | None
) -> int:
    """Measure round trips to the other nodes, by channel.

    The peer's control plane answers on coordination and gossip. On data and events, the round trip includes both nodes'
    application event loops. Exit status 9 when a member did not answer.
    """
    request = {
        "nodes": [] if node is None else [node],
        "channels": list(channels),
        "count": count,
        "timeout_ms": max(1, min(60_000, int(invocation.timeout_s * 1000 / _PING_TIMEOUTS_MAX))),
    }
    with node_client(invocation, origin) as client:
        replies = send_request(client, "fdn.node.rtt", request)
        measured_by = client.node["name"]
    rows = [summary(row) for row in replies]
    if not rows:
        note(f"{measured_by} knows no other member")
    invocation.emit(rows, *_COLUMNS)
    return ExitCode.DEGRADED if any(row["error"] for row in rows) else ExitCode.OK


def summary(row: Mapping[str, Any]) -> dict[str, Any]:
    """Summarise the sorted samples of one node and channel in microseconds. Without samples, the figures are None."""
    samples: Sequence[float] = row["samples_us"]
    if not samples:
        figures = dict.fromkeys(("min_us", "p50_us", "p99_us", "max_us"))
    else:
        # Nearest-rank p99: the second largest of 100 samples, and the largest of fewer.
        p99 = samples[-(-len(samples) * 99 // 100) - 1]
        figures = {"min_us": samples[0], "p50_us": statistics.median(samples), "p99_us": p99, "max_us": samples[-1]}
    return {
        "node": row["node"],
        "name": row["name"],
        "channel": row["channel"],
        "count": len(samples),
        **figures,
        "error": row["error"],
    }
