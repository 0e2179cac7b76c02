"""Reports each change of a member's status as one log line and one fact."""

import logging
from collections.abc import Iterable
from typing import assert_never

from fdn.runtime.diagnostics import facts
from fdn.topologies.swim import MemberChanged, MemberClaim, Status

__all__ = ("clashes", "fact_of")

_log = logging.getLogger("fdn.runtime.member_facts")


def fact_of(change: MemberChanged) -> facts.Fact | None:
    """The fact in a change, which is also logged; None if the member's status is what it was, or it is forgotten."""
    before, after, at = change.before, change.after, change.at
    if after is None or (before is not None and before.status is after.status):
        return None
    _log.info(
        "member %s %s (incarnation %d.%d%s)",
        after.name,
        after.status.value,
        *after.incarnation,
        f", {after.reason}" if after.reason else "",
        extra={"member": after.subject, "status": after.status.value, "by": after.by},
    )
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


def clashes(claim: MemberClaim, others: Iterable[MemberClaim], at: float) -> list[facts.Fact]:
    """Return, and log, the other live nodes that have the name of a node that has just become alive."""
    found: list[facts.Fact] = []
    for other in others:
        if other.name == claim.name and other.subject != claim.subject and other.status is Status.ALIVE:
            _log.error("two living nodes are named %s: %s and %s", claim.name, claim.subject, other.subject)
            found.append(facts.NameClash(at, claim.name, (claim.subject, other.subject)))
    return found
