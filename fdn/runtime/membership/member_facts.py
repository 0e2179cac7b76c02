"""Reports each change of a member's status as one log line and one fact. The arrivals of a crowd share one line."""

import logging
from collections.abc import Iterator, Mapping
from typing import Final, assert_never

from fdn.runtime.diagnostics import facts
from fdn.topologies.identity import NodeId
from fdn.topologies.swim import MemberChanged, MemberClaim, Status

__all__ = ("MemberReports",)

_log = logging.getLogger("fdn.runtime.member_facts")
_LOGGED_MAX: Final = 32  # members, up to which each arrival has a line of its own
_NAMED_MAX: Final = 10


class MemberReports:
    """Turns the changes of members into facts.

    Args:
        claims: The control plane's live table of the other members.
    """

    def __init__(self, claims: Mapping[NodeId, MemberClaim]) -> None:
        self._claims = claims
        self._named: dict[str, tuple[NodeId, ...]] = {}
        self._arrivals: list[str] = []

    def facts_of(self, change: MemberChanged, me: MemberClaim) -> list[facts.Fact]:
        """Return the facts in a change that the table already shows. `flush` completes the log."""
        before, after = change.before, change.after
        if before is not None and (after is None or after.name != before.name):
            others = tuple(it for it in self._named.pop(before.name) if it != before.subject)
            if others:
                self._named[before.name] = others
        if after is None:
            return []
        if before is None or after.name != before.name:
            self._named[after.name] = (*self._named.get(after.name, ()), after.subject)
        if before is not None and before.status is after.status:
            return []
        if before is None and after.status is Status.ALIVE and len(self._claims) > _LOGGED_MAX:
            self._arrivals.append(after.name)
        else:
            _log_change(after)
        fact = _fact_of(before, after, change.at)
        is_contested = len(self._named[after.name]) > 1 or after.name == me.name
        return [*self._clashes(after, me, change.at), fact] if is_contested and after.status is Status.ALIVE else [fact]

    def flush(self) -> None:
        """Log the members that a large cluster has gained since the last call."""
        if self._arrivals:
            names, self._arrivals = self._arrivals, []
            more = f" and {len(names) - _NAMED_MAX} more" * (len(names) > _NAMED_MAX)
            _log.info("new members: %s%s", ", ".join(names[:_NAMED_MAX]), more, extra={"status": Status.ALIVE.value})

    def _clashes(self, claim: MemberClaim, me: MemberClaim, at: float) -> Iterator[facts.Fact]:
        for other in (me, *map(self._claims.__getitem__, self._named[claim.name])):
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
