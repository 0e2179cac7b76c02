"""The inputs and effects of the SWIM core."""

import enum
from dataclasses import dataclass

import msgspec

from fdn.topologies.identity import NodeId
from fdn.topologies.swim.messages import MemberClaim, Message

__all__ = (
    "Admitted",
    "Effect",
    "Evidence",
    "EvidenceKind",
    "Input",
    "Late",
    "LeaveCluster",
    "MemberChanged",
    "Met",
    "Neighbours",
    "Previewed",
    "Received",
    "Refuted",
    "Send",
    "Starved",
    "SwimStats",
    "Tick",
    "Told",
)


class EvidenceKind(enum.Enum):
    """What a connection tells about the process behind it."""

    CLOSED = "closed"  # it ended: the process may be gone, or the network, or a restart is under way
    REFUSED = "refused"  # a redial found no listener at the member's endpoint: the process is gone
    UNREACHABLE = "unreachable"  # no answer to dialling: the member or the path to it


# -- inputs


class Received(msgspec.Struct, frozen=True):
    """A message arrived. `sender` is the node id from the connection's handshake."""

    sender: NodeId
    message: Message


class Met(msgspec.Struct, frozen=True):
    """A handshake told us that this peer is alive: `claim` is ALIVE, with the identity from HELLO or WELCOME."""

    claim: MemberClaim
    is_newcomer: bool = False  # it has dialled us, knows no cluster, and can wait for a batch


class Evidence(msgspec.Struct, frozen=True):
    """A connection to `peer` told us something."""

    peer: NodeId
    kind: EvidenceKind
    detail: str = ""  # for people: ends up in the reason of a suspicion


class LeaveCluster(msgspec.Struct, frozen=True):
    """We are about to leave for good."""

    reason: str = ""


class Tick(msgspec.Struct, frozen=True):
    """`next_deadline` has come."""


class Neighbours(msgspec.Struct, frozen=True):
    """An input: this node's neighbours under a sparse overlay. None restores the full mesh.

    SWIM then probes, gossips and exchanges lists only with these peers, so that it opens no further link.
    """

    peers: frozenset[NodeId] | None


class Told(msgspec.Struct, frozen=True):
    """Claims that arrived by a broadcast to all members. They are applied like others, and not gossiped on."""

    claims: tuple[MemberClaim, ...]


class Late(msgspec.Struct, frozen=True):
    """This node has just run late by this much: it was stopped, or lacks processor time."""

    lag_s: float


class Starved(msgspec.Struct, frozen=True):
    """This node's machine has far too few processors just now. Members that share it answer late."""


Input = Received | Met | Evidence | LeaveCluster | Tick | Neighbours | Told | Late | Starved

# -- effects


class Send(msgspec.Struct, frozen=True):
    """Send to `peer` if there is a way to it; may be lost."""

    peer: NodeId
    message: Message


class MemberChanged(msgspec.Struct, frozen=True, gc=False):
    """What we believe of another member changed. Accuser and reason are in `after`.

    `before` is None for one never heard of, `after` is None for one that is forgotten.
    """

    subject: NodeId
    before: MemberClaim | None
    after: MemberClaim | None
    at: float


class Refuted(msgspec.Struct, frozen=True):
    """This node has refuted an accusation, or a claim about another of its incarnations: `me` outranks `heard`.

    `sender` delivered the claim, and `heard.by` is the accuser. An empty `sender` means a broadcast. If `sender` is
    this node, no claim has arrived yet, but the node was stalled long enough to be suspected.
    """

    me: MemberClaim
    heard: MemberClaim
    sender: NodeId


class Admitted(msgspec.Struct, frozen=True):
    """These joiners have waited, and are sent the member list next. The driver tells the other members about them."""

    joiners: tuple[NodeId, ...]
    changes: tuple[MemberChanged, ...]  # that make them members; no effects of their own


class Previewed(msgspec.Struct, frozen=True):
    """The `readers` are sent the claims of these waiting joiners next. The driver sends them the joiners' records."""

    joiners: tuple[NodeId, ...]
    readers: tuple[NodeId, ...]


Effect = Send | MemberChanged | Refuted | Admitted | Previewed


@dataclass(frozen=True, slots=True)
class SwimStats:
    """Counters since the start, and three sizes."""

    members: int  # alive or suspect members, excluding this node
    suspects: int
    remembered: int  # remembered members that died or left
    probes: int
    probes_failed: int
    indirect_probes: int  # probes repeated through other members
    suspicions: int
    deaths: int
    refutations: int
    claims_ignored: int  # membership claims that were invalid, or over the message or table limit
    health_score: int  # local health: 0 is healthy; higher means missed answers and slower probing
    acks_unexpected: int  # late or unsolicited acknowledgements
    pauses: int  # times when this node itself had not run
