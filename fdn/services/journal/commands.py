"""`fdn journal`: what changed in the cluster."""

from typing import Any, Final

import click

from fdn.cli.cluster_queries import format_clock, note_missing, request_cluster
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column, note
from fdn.cli.time_options import time_option, wall_time

__all__ = ("command",)

_KINDS: Final = "member leader deployment service config topology keys federation alert stream healing tuning operator"
_COLUMNS: Final = (
    Column("at", "TIME", show=format_clock),
    Column("kind"),
    Column("text", "CHANGE"),
    Column("actor"),
    Column("cause"),
    Column("seen_by", wide=True),
    Column("hlc", wide=True),
    Column("id", wide=True),
)


@examples("fdn journal", "fdn journal n2 --since 1h", "fdn journal --kind deployment --json")
@click.command("journal")
@cluster_options
@time_option("--since")
@time_option("--until")
@click.option(
    "--kind", "kinds", type=click.Choice(_KINDS.split()), metavar="KIND", multiple=True, help=f"One of: {_KINDS}."
)
@click.option("-n", "--limit", type=click.IntRange(1, 2000), default=100, help="Changes to list (default 100).")
@click.argument("subject", metavar="[NODE|SERVICE]", default="")
@click.pass_obj
def command(
    invocation: Invocation, /, subject: str, since: str | None, until: str | None, kinds: tuple[str, ...], limit: int
) -> None:
    """List what changed in the cluster, with cause and actor.

    The newest change comes last. A change that several nodes have seen is listed once.
    """
    with connected(invocation) as client:
        period: dict[str, Any] = {
            "since": wall_time(client, "--since", since),
            "until": wall_time(client, "--until", until),
        }
        answer = request_cluster(client, "fdn.journal.read", subject=subject, **period, kinds=kinds, limit=limit)
    note_missing(answer)
    if len(answer["entries"]) == limit:
        note(f"note: the last {limit} changes are shown; --limit shows more")
    invocation.emit(answer["entries"], *_COLUMNS)
