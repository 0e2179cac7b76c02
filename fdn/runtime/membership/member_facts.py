"""Reports each change of a member's status as one log line and one fact.

In a large cluster, arrivals share summary lines. On a starved machine, so do other members' accusations.
"""

import logging
from collections.abc import Callable, Iterator, Mapping
from typing import Final, assert_never

from fdn.runtime.diagnostics import facts
from fdn.topologies.identity import NodeId
from fdn.topologies.swim import MemberChanged, MemberClaim, Status

__all__ = ("MemberReports",)

_log = logging.getLogger(__name__)
_LOGGED_MAX: Final = 32  # up to this many members, each arrival has its own log line
_NAMED_MAX: Final = 10


class MemberReports:
    """Turns the changes of members into facts and log lines.

    Args:
        claims: The control plane's live table of the other members.
        is_swamped: Returns whether a log line for each accusation costs too much. The accuser still logs its own.
    """

    def __init__(self, claims: Mapping[NodeId, MemberClaim], is_swamped: Callable[[], bool] = bool) -> None:
        self._claims = claims
        self._is_swamped = is_swamped
        self._ids_by_name: dict[str, tuple[NodeId, ...]] = {}
        self._unlogged: dict[Status, list[MemberClaim]] = {}

    def facts_of(self, change: MemberChanged, me: MemberClaim) -> list[facts.Fact]:
        """Return the facts for a change that `claims` already shows. Its log line may wait for `flush`."""
        before, after = change.before, change.after
        if before is not None and (after is None or after.name != before.name):
            others = tuple(it for it in self._ids_by_name.pop(before.name) if it != before.subject)
            if others:
                self._ids_by_name[before.name] = others
        if after is None:
            return []
        if before is None or after.name != before.name:
            self._ids_by_name[after.name] = (*self._ids_by_name.get(after.name, ()), after.subject)
        if before is not None and before.status is after.status:
            return []
        is_second_hand = after.status in (Status.SUSPECT, Status.DEAD) and after.by != me.subject
        if (before is None and after.status is Status.ALIVE) or (is_second_hand and self._is_swamped()):
            self._unlogged.setdefault(after.status, []).append(after)
        else:
            if not self._is_swamped():
                self.flush()
            _log_change(after)
        fact = _fact_of(before, after, change.at)
        is_contested = len(self._ids_by_name[after.name]) > 1 or after.name == me.name
        return [*self._clashes(after, me, change.at), fact] if is_contested and after.status is Status.ALIVE else [fact]

    def flush(self) -> None:
        """Write the deferred log lines: one for each member, or one summary for each status in a large cluster."""
        unlogged, self._unlogged = self._unlogged, {}
        for status, claims in unlogged.items():
            if len(self._claims) <= _LOGGED_MAX:
                for claim in claims:
                    _log_change(claim)
                continue
            names = ", ".join(claim.name for claim in claims[:_NAMED_MAX])
            more = f" and {len(claims) - _NAMED_MAX} more" * (len(claims) > _NAMED_MAX)
            kind = "new" if status is Status.ALIVE else status.value
            _log.info("%s members: %s%s", kind, names, more, extra={"status": status.value, "count": len(claims)})

    def _clashes(self, claim: MemberClaim, me: MemberClaim, at: float) -> Iterator[facts.Fact]:
        """Log and yield a `NameClash` for each other live node that has the claim's name."""
        for other in (me, *map(self._claims.__getitem__, self._ids_by_name[claim.name])):
            if other.name == claim.name and other.subject != claim.subject and other.status is Status.ALIVE:
                _log.error("two living nodes are named %s: %s and %s", claim.name, claim.subject, other.subject)
                yield facts.NameClash(at, claim.name, (claim.subject, other.subject))


def _log_change(after: MemberClaim) -> None:
    _log.info(
        "member %s %s (incarnation %d.%d%s)",
        after.name,
        after.status.value,
        *after.incarnation,
        f", {after.reason}" if after.reason else "",
        extra={"member": after.subject, "status": after.status.value, "by": after.by},
    )


def _fact_of(before: MemberClaim | None, after: MemberClaim, at: float) -> facts.Fact:
    match after.status:
        case Status.ALIVE:
            was = "" if before is None else before.status.value
            return facts.MemberAlive(at, after.subject, after.name, after.incarnation, was)
        case Status.SUSPECT:
            return facts.MemberSuspect(at, after.subject, after.name, after.by, after.reason)
        case Status.DEAD:
            return facts.MemberDead(at, after.subject, after.name, after.by, after.reason)
        case Status.LEFT:
            return facts.MemberLeft(at, after.subject, after.name, after.reason)
        case _:
            assert_never(after.status)
