"""Resolves the `since=` and `until=` arguments, which may name an entry of the cluster's journal."""

import datetime
import math

from fdn.system_requests.typed import Port
from fdn.values.time_parsing import Moment, read_moment, search_journal

__all__ = ("Moment", "read_moment", "resolve_moment")


async def resolve_moment(name: str, value: Moment, port: Port) -> float:
    """Return the time that `value` names, in seconds since 1970. `name` is the argument's name, for errors.

    Raises:
        BadRequest: `value` is not a valid time.
        NotFound: No member has the journal entry.
    """
    moment = read_moment(name, value, now := port.wall())
    # a relative time such as "2h", which must use the cluster's clock and not the client's
    if moment != read_moment(name, value, now + 1):
        moment = read_moment(name, value, await port.cluster_time())
    if not isinstance(moment, str):
        return _edge(moment, 1 if name == "until" else -1) if isinstance(value, datetime.datetime) else moment
    search = search_journal(name, moment)
    try:
        query = next(search)
        while True:
            query = search.send(await port.send_untyped("fdn.journal.read", query, "read"))
    except StopIteration as found:
        return float(found.value)


def _edge(moment: float, direction: int) -> float:
    """Return the earliest (-1) or latest (1) time that a `datetime` rounds to the microsecond of `moment`."""
    edge = moment + direction * 5e-7
    return max(0.0, edge if round(edge, 6) == round(moment, 6) else math.nextafter(edge, moment))
