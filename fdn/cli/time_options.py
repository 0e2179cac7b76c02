"""The time options `--since` and `--until`, which use the grammar of `fdn.values.time_parsing` in every command."""

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from fdn.cli.cluster_queries import format_clock, request_cluster
from fdn.cli.output import note

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = ("time_option", "wall_time")

_Command = TypeVar("_Command", bound=Callable[..., Any])
_FORMS: Final = "a time ago (2h), a date, a time of day (14:30), or journal:ID"


def time_option(name: str, default: str | None = None) -> Callable[[_Command], _Command]:
    """Add `--since` or `--until`. The command receives the validated text, and resolves it with `wall_time`."""
    line = f"{'Start' if name == '--since' else 'End'} at {_FORMS}."
    return click.option(name, metavar="WHEN", default=default, callback=_validate, help=line)


def wall_time(client: "Client", name: str, text: str | None) -> float | None:
    """Resolve a time option to a Unix time, or None if it was not given. `journal:ID` queries the cluster.

    Raises:
        NotFound: No member has the journal entry.
    """
    from fdn.values.time_parsing import read_moment, search_journal

    moment = None if text is None else read_moment(name, text, time.time())
    if not isinstance(moment, str):
        return moment
    search = search_journal(name, moment)
    try:
        query = next(search)
        while True:
            query = search.send(request_cluster(client, "fdn.journal.read", **query))
    except StopIteration as found:
        return float(found.value)


def _validate(ctx: click.Context, param: click.Parameter, text: str | None) -> str | None:
    if text is not None:
        from fdn.values.time_parsing import read_moment

        now = time.time()
        moment = read_moment(param.opts[0], text, now)
        if param.name == "since" and not isinstance(moment, str) and moment > now:
            note(f"note: --since {text} is {format_clock(moment)}, which lies in the future")
    return text
