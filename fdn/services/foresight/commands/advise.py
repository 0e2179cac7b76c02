"""`fdn advise`: settings and lines of code to change, each with its measurement."""

from typing import Final

import click

from fdn.cli.cluster_queries import echo
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.services.foresight.commands.shared import duration_within, fetch_findings, note_unknown, selection_options
from fdn.services.foresight.requests import ListAdvice
from fdn.values.units import format_duration

__all__ = ("command",)

_RULES: Final = ("blocking_handler", "too_few_workers", "too_few_instances", "hot_key", "hot_instance")


@examples("fdn advise", "fdn advise blocking_handler --for 30s", "fdn advise orders --json")
@click.command("advise")
@cluster_options
@selection_options
@click.option(
    "--for",
    "watch_s",
    type=duration_within(0.1, 300),
    default="2s",
    metavar="DURATION",
    help="How long each member watches its event loop and its queues.",
)
@click.pass_obj
def command(invocation: Invocation, /, match: tuple[str, ...], limit: int, watch_s: float) -> None:
    """Name settings and lines of code to change.

    The advice covers blocking handlers, hot keys and too few workers.

    Run it while the cluster has traffic. Each MATCH is a rule, a subject or a node, and may hold *.
    """
    with connected(invocation) as client:
        found = fetch_findings(client, ListAdvice(match, limit, watch_s=watch_s), extra_s=watch_s)
        if not found.rows:
            note_unknown(client, match, "rule", _RULES)
    if invocation.is_json:
        invocation.emit(found.rows)
        return
    for it in found.rows:
        place = f" on {it.node}" if it.node else ""
        echo(f"{it.rule}  {it.subject}{place}", f"  measured: {it.measured}", f"  change:   {it.change}")
    if not found.rows:
        matching = f" matches {' '.join(match)!r}" if match else ""
        echo(f"no advice{matching} after a watch of {format_duration(watch_s)}")
