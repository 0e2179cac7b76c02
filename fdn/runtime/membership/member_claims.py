"""The control plane's rules on SWIM claims: which claims it broadcasts, and which names conflict.

A *claim* states one member's status (alive, suspect, dead or left) at one incarnation.
"""

import logging
from collections.abc import Callable, Iterable

from fdn.topologies import swim
from fdn.topologies.identity import NodeId
from fdn.transports.channel import Channel
from fdn.transports.wire.handshake import Hello, Identity, Refused, RefusedCode, Role

__all__ = ("claim_of", "is_live", "is_restarted", "log_refutation", "name_refusal", "should_broadcast")

_log = logging.getLogger(__name__)


def claim_of(identity: Identity) -> swim.MemberClaim:
    """Return a node's own claim that it is alive."""
    return swim.MemberClaim(
        subject=NodeId(identity.node),
        incarnation=identity.incarnation,
        status=swim.Status.ALIVE,
        name=identity.name,
        endpoints=identity.endpoints,
        by=NodeId(identity.node),
        tags=identity.tags,
    )


def is_live(claim: swim.MemberClaim | None) -> bool:
    """Whether the member is alive or suspect."""
    return claim is not None and claim.status in (swim.Status.ALIVE, swim.Status.SUSPECT)


def should_broadcast(change: swim.MemberChanged, me: NodeId) -> bool:
    """Whether this node originated the new claim, and so has to broadcast it."""
    before, after = change.before, change.after
    if after is None or after.by != me:
        return False
    # All members that suspect a node declare it dead at about the same time. Only the first accuser broadcasts that.
    return after.status is swim.Status.SUSPECT or (before is not None and before.by == me)


def is_restarted(change: swim.MemberChanged) -> bool:
    """Whether the member's boot generation has changed, so that it is a new process."""
    before, after = change.before, change.after
    return before is not None and after is not None and before.generation != after.generation


def name_refusal(hello: Hello, claims: Iterable[swim.MemberClaim], probe: Callable[[NodeId], bool]) -> Refused | None:
    """Return the refusal for a node that dials under the name of another live member, or None.

    `probe` is called with that member, and returns whether it is silent.
    """
    them = hello.identity
    if hello.role is not Role.NODE or hello.channel != Channel.COORDINATION.value:
        return None
    for claim in claims:
        if claim.name == them.name and claim.subject != them.node and claim.status is swim.Status.ALIVE:
            where = claim.endpoints.get(Channel.COORDINATION.value, "?")
            return Refused(
                RefusedCode.NAME_TAKEN,
                f"the name {them.name!r} belongs to a living node at {where} (id {claim.subject})",
                retry=True,
                silent=probe(claim.subject),
            )
    return None


def log_refutation(accusation: swim.MemberClaim, sender: str, me: str, name_of: Callable[[str], str]) -> None:
    """Log that this node has refuted a claim about itself."""
    _log.warning(
        "refuted: %s reported this node as %s in incarnation %s; accused by %s: %s",
        "our own clock" if sender == me else name_of(sender) or "a broadcast",
        accusation.status,
        accusation.incarnation,
        name_of(accusation.by),
        accusation.reason,
        extra={"peer": sender},
    )
