"""Options, the request and number formatting for `fdn forecast`, `fdn anomalies` and `fdn advise`."""

import difflib
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from fdn.cli.cluster_queries import note_missing
from fdn.cli.connection import send_request
from fdn.cli.options import long_duration
from fdn.cli.output import note, printable
from fdn.errors import Error
from fdn.services.foresight.requests import Findings, ForesightQuery
from fdn.values.units import format_duration, format_size

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = ("bars", "duration_within", "fetch_findings", "figure", "note_unknown", "selection_options")

_Row = TypeVar("_Row")
_Command = TypeVar("_Command", bound=Callable[..., Any])
_BARS: Final = "▁▂▃▄▅▆▇█"


def selection_options(command: _Command) -> _Command:
    """Add the MATCH arguments and `--limit` to a command."""
    limit = click.option("--limit", type=click.IntRange(1, 10_000), default=100, help="Show at most this many rows.")
    return click.argument("match", nargs=-1)(limit(command))


def duration_within(low_s: float, high_s: float) -> Callable[[str], float]:
    """Return the type of an option that takes a duration between two bounds."""

    def duration(text: str) -> float:
        if not low_s <= (seconds := long_duration(text)) <= high_s:
            raise click.BadParameter(f"{text!r} is not from {format_duration(low_s)} to {format_duration(high_s)}")
        return seconds

    return duration


def fetch_findings(
    client: "Client", query: ForesightQuery[Findings[_Row]], reported: set[str] | None = None, extra_s: float = 0.0
) -> Findings[_Row]:
    """Send a query, and print notes about missing members and omitted rows.

    Each member gets twice the client's timeout, because it must read its history.

    Args:
        reported: The names of the members already reported as missing, which are not reported again.
        extra_s: Further time for the whole request.
    """
    timeout_s = min(2 * float(client.timeout), 3600.0)
    payload = query.to_payload() | {"timeout_s": timeout_s}
    found = query.read_reply(client.call(query.NAME, payload, channel="coordination", timeout=4 * timeout_s + extra_s))
    note_missing({"missing": found.missing}, reported)
    if found.omitted:
        note(f"note: {found.omitted:,} more are not shown; raise --limit or the setting foresight.series_max")
    return found


def note_unknown(client: "Client", match: Sequence[str], kind: str, kinds: Iterable[str]) -> None:
    """Print a note for each word that names no `kind`, service or node, so a typo does not read as "all is well"."""
    if not (words := [it for it in match if not set(it) & set("*?[@:/")]):
        return
    try:
        services, members = send_request(client, "fdn.node.services"), send_request(client, "fdn.node.members")
    except Error:  # the credentials may lack these permissions
        return
    names = {it.lower(): it for it in (*kinds, *(it["service"] for it in services), *(it["name"] for it in members))}
    for word in words:
        if (typed := word.strip().lower()) not in names and typed.rpartition(".")[0] not in names:
            near = "".join(f"; did you mean {names[it]!r}?" for it in difflib.get_close_matches(typed, names, 1))
            note(printable(f"note: no {kind}, service or node is named {word!r}{near}"))


def figure(value: float | None, unit: str) -> str:
    """Format a value with its unit."""
    if value is None:
        return "-"
    if unit in {"bytes", "seconds"}:
        return format_size(round(value)) if unit == "bytes" else format_duration(value)
    text = f"{value:,.0f}" if abs(value) >= 100 or unit == "count" else f"{round(value, 3):.3g}"
    return text + {"per_s": "/s", "cores": " cores"}.get(unit, "")


def bars(values: Sequence[float], top: float, width: int) -> str:
    """Draw values from 0 to `top` in at most `width` characters. A character shows the largest of its values."""
    size = max(1, -(-len(values) // width))
    peaks = (max(values[start : start + size]) for start in range(0, len(values), size))
    return "".join(_BARS[max(0, min(len(_BARS) - 1, int(it / (top or 1) * len(_BARS))))] for it in peaks)
