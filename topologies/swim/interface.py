"""The inputs and effects of the SWIM core."""

import enum

import msgspec

from fdn.topologies.identity import NodeId
from fdn.topologies.swim.messages import MemberClaim, Message, Status

__all__ = (
    "ClaimsBroadcast",
    "CpuStarved",
    "Effect",
    "EvidenceKind",
    "Input",
    "JoinersAdmitted",
    "JoinersPreviewed",
    "LeaveCluster",
    "LinkEvidence",
    "MemberChanged",
    "Neighbours",
    "PeerMet",
    "RanLate",
    "Received",
    "Refuted",
    "Send",
    "Tick",
)


class EvidenceKind(enum.Enum):
    """The kinds of connection failure, each of which is evidence about the peer's process."""

    CLOSED = "closed"  # the connection ended: the process or the network failed, or the peer is restarting
    REFUSED = "refused"  # a redial found no listener at the member's endpoint: the process is gone
    UNREACHABLE = "unreachable"  # a dial got no reply: the member or the path to it has failed


# -- inputs


class Received(msgspec.Struct, frozen=True):
    """A message arrived. `sender` is the node id from the connection's handshake."""

    sender: NodeId
    message: Message


class PeerMet(msgspec.Struct, frozen=True):
    """A handshake showed that a peer is alive: `claim` is ALIVE, with the identity from HELLO or WELCOME."""

    claim: MemberClaim
    is_newcomer: bool = False  # the peer dialled this node, knows no cluster yet, and can wait for a batch


class LinkEvidence(msgspec.Struct, frozen=True):
    """A connection to `peer` ended, was refused, or could not be made."""

    peer: NodeId
    kind: EvidenceKind
    detail: str = ""  # for people: ends up in the reason of a suspicion


class LeaveCluster(msgspec.Struct, frozen=True):
    """This node is about to leave the cluster for good."""

    reason: str = ""


class Tick(msgspec.Struct, frozen=True):
    """`next_deadline` has come."""


class Neighbours(msgspec.Struct, frozen=True):
    """An input: this node's neighbours under a partial overlay. None restores the full mesh.

    SWIM then probes, gossips and exchanges lists only with these peers, so that it opens no further link.
    """

    peers: frozenset[NodeId] | None


class ClaimsBroadcast(msgspec.Struct, frozen=True):
    """Claims arrived by a broadcast to all members. They are applied like other claims, but not gossiped further."""

    claims: tuple[MemberClaim, ...]


class RanLate(msgspec.Struct, frozen=True):
    """This node has just run late by `lag_s`: it was stopped, or is short of processor time."""

    lag_s: float


class CpuStarved(msgspec.Struct, frozen=True):
    """This node's machine is very short of processor time. Members on the same machine reply late."""


Input = Received | PeerMet | LinkEvidence | LeaveCluster | Tick | Neighbours | ClaimsBroadcast | RanLate | CpuStarved

# -- effects


class Send(msgspec.Struct, frozen=True):
    """Send a message to `peer` if there is a route to it. The message may be lost."""

    peer: NodeId
    message: Message


class MemberChanged(msgspec.Struct, frozen=True, gc=False):
    """The member table's claim about another member changed. `after` holds the accuser and the reason.

    `before` is None for a new member, and `after` is None for a forgotten one.
    """

    subject: NodeId
    before: MemberClaim | None
    after: MemberClaim | None
    at: float


class Refuted(msgspec.Struct, frozen=True):
    """This node has refuted an accusation, or a claim about another of its incarnations: `me` outranks `heard`.

    `sender` delivered the claim, and `heard.by` is the accuser. An empty `sender` means a broadcast. If `sender` is
    this node, no claim has arrived yet, but the node was stalled long enough to be suspected, or `is_in_advance`.
    """

    me: MemberClaim
    heard: MemberClaim
    sender: NodeId

    @property
    def is_in_advance(self) -> bool:
        """Whether `heard` is the verdict that the other side of a cut has probably issued.

        All members of this side refute at the same time, so the driver leaves the new claim to gossip.
        """
        return self.sender == self.me.subject and self.heard.status is Status.DEAD


class JoinersAdmitted(msgspec.Struct, frozen=True):
    """A batch of joiners is admitted, and gets the member list next. The driver notifies the other members."""

    joiners: tuple[NodeId, ...]
    changes: tuple[MemberChanged, ...]  # the changes that make them members; not emitted as separate effects


class JoinersPreviewed(msgspec.Struct, frozen=True):
    """The `readers` are sent the claims of these waiting joiners next. The driver sends them the joiners' records."""

    joiners: tuple[NodeId, ...]
    readers: tuple[NodeId, ...]


Effect = Send | MemberChanged | Refuted | JoinersAdmitted | JoinersPreviewed
