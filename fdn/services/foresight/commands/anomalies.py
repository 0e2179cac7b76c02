"""`fdn anomalies`: the series with unusual values, ranked by score."""

from typing import Final

import click

from fdn.cli.cluster_queries import echo, format_clock
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column, note
from fdn.metrics.forecast import DAY_S
from fdn.services.foresight.commands.shared import (
    bars,
    duration_within,
    fetch_findings,
    figure,
    note_unknown,
    selection_options,
)
from fdn.services.foresight.requests import Anomaly, ListAnomalies
from fdn.services.foresight.signals import CLUSTER_SIGNALS, NODE_SIGNALS
from fdn.values.units import format_duration

__all__ = ("command",)

_COLUMNS: Final = tuple(map(Column, ("score", "signal", "subject", "detector", "value", "usual", "at", "past")))


@examples("fdn anomalies", "fdn anomalies latency --last 2h", "fdn anomalies n1 --json")
@click.command("anomalies")
@cluster_options
@selection_options
@click.option(
    "--last", type=duration_within(10, 7 * DAY_S), default="15m", metavar="DURATION", help="The period, up to 7d."
)
@click.pass_obj
def command(invocation: Invocation, /, match: tuple[str, ...], limit: int, last: float) -> None:
    """Rank the series that moved.

    The detectors find outliers, changes of level, unusual times of day, and instances unlike their siblings.

    Each MATCH is a signal, a service, a node or a queue, and may hold *. An anomaly raises no alert.
    """
    with connected(invocation) as client:
        found = fetch_findings(client, ListAnomalies(match, limit, last_s=last))
        if not found.rows:
            note_unknown(client, match, "signal", (it.name for it in (*NODE_SIGNALS, *CLUSTER_SIGNALS)))
    if found.young:
        note(f"note: {found.young:,} series have too little history; a detector needs a minute")
    if invocation.is_json or found.rows:
        invocation.emit(found.rows if invocation.is_json else [*map(_line, found.rows)], *_COLUMNS)
    else:
        matching = f" that matches {' '.join(match)!r}" if match else ""
        echo(f"nothing{matching} moved in the last {format_duration(last)}")


def _line(it: Anomaly) -> dict[str, str]:
    return {
        "score": f"{it.score:g}",
        "signal": it.signal,
        "subject": it.subject,
        "detector": it.detector,
        "value": figure(it.value, it.unit),
        "usual": figure(it.usual, it.unit),
        "at": format_clock(it.at).rpartition(".")[0],
        "past": bars(it.past, max(it.past, default=0), 20),
    }
