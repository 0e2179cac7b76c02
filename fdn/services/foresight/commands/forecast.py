"""`fdn forecast`: where load, memory, disk, descriptors and backlogs are heading."""

from typing import Final

import click

from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column, note
from fdn.errors import NotFound
from fdn.metrics.forecast import DAY_S
from fdn.runtime.parts.trends import rough_duration
from fdn.services.foresight.commands.shared import bars, duration_within, fetch_findings, figure, selection_options
from fdn.services.foresight.requests import ListForecasts, SeriesForecast
from fdn.values.units import format_duration

__all__ = ("command",)

_COLUMNS: Final = (
    *map(Column, ("signal", "subject", "now", "ahead", "median")),
    Column("high", "90% BOUND"),
    Column("limit", wide=True),
    Column("chart", "PAST|MEDIAN|BOUND"),
    Column("accuracy", "PAST ACCURACY"),
)


@examples("fdn forecast", "fdn forecast memory n1 --ahead 10m", "fdn forecast load --ahead 7d --peak --json")
@click.command("forecast")
@cluster_options
@selection_options
@click.option(
    "--ahead",
    type=duration_within(10, 7 * DAY_S),
    multiple=True,
    default=("1h", "1d"),
    metavar="DURATION",
    help="The horizon, from 10s to 7d. Repeat it for several.",
)
@click.option("--peak", is_flag=True, help="Forecast the largest value until the horizon.")
@click.pass_obj
def command(
    invocation: Invocation, /, match: tuple[str, ...], limit: int, ahead: tuple[float, ...], peak: bool
) -> None:
    """Forecast load, resources and backlogs.

    The resources are processor, memory, disk and descriptors. Each forecast has a 90 % bound.

    Each MATCH is a signal, a service, a node or a queue, and may hold *. A forecast needs a history of twice its
    horizon, and of two days at most.
    """
    reported: set[str] = set()
    with connected(invocation) as client:
        queries = (ListForecasts(match, limit, ahead_s=it, peak=peak) for it in sorted(set(ahead)))
        rows = [row for query in queries for row in fetch_findings(client, query, reported).rows]
    if match and not rows:
        raise NotFound(f"no series matches {' '.join(match)!r}", hint="`fdn forecast` lists the series")
    places = {key: index for index, key in enumerate(dict.fromkeys((it.signal, it.subject) for it in rows))}
    rows.sort(key=lambda it: places[it.signal, it.subject])
    invocation.emit(rows if invocation.is_json else [*map(_line, rows)], *_COLUMNS)
    if rows and all(it.median is None for it in rows):
        history_s = min(3600, max(it.history_s for it in rows))
        nearer = f"; try --ahead {format_duration(history_s // 25 * 10)}" if history_s >= 25 else ""
        note(f"note: too little history for a forecast{nearer}. Only a node with a data_dir keeps more than an hour")


def _line(it: SeriesForecast) -> dict[str, str]:
    if it.median is None:
        accuracy = f"too little history: has {rough_duration(it.history_s)}, needs {format_duration(it.needed_s)}"
    elif it.checked:
        accuracy = f"{it.within_20:.0%} within 20%, {it.covered:.0%} under the bound, of {it.checked:,}"
    else:
        accuracy = "not checked yet"
    past, medians, highs = [value for _, value in it.past], *([step[at] for step in it.future] for at in (1, 2))
    top = max([*past, *highs])
    return {
        "signal": it.signal,
        "subject": it.subject,
        "ahead": format_duration(it.ahead_s),
        **{name: figure(getattr(it, name), it.unit) for name in ("now", "median", "high", "limit")},
        "chart": "|".join(bars(values, top, 12) for values in (past, medians, highs) if values),
        "accuracy": accuracy,
    }
