"""What goes into the SWIM core and what comes out of it."""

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
    REFUSED = "refused"  # dialled again, and nobody listens where the member listened: the process is gone
    UNREACHABLE = "unreachable"  # no answer to dialling: the member or the path to it


# -- inputs


class Received(msgspec.Struct, frozen=True):
    """A message came in. `sender` is who the connection's handshake said it is."""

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
    """Under an overlay in which not everybody is linked to everybody: to whom we are. None: to everybody again.

    From then on only they are probed, gossiped to and exchanged with, so that none of that opens a link.
    """

    peers: frozenset[NodeId] | None


class Told(msgspec.Struct, frozen=True):
    """These came by a broadcast that everybody gets: they are believed like others, and not gossiped on."""

    claims: tuple[MemberClaim, ...]


class Late(msgspec.Struct, frozen=True):
    """This node itself ran so late just now: it was stopped, or has too little processor time."""

    lag_s: float


class Starved(msgspec.Struct, frozen=True):
    """This node's machine has far too few processors just now. Members that share it answer late."""


Input = Received | Met | Evidence | LeaveCluster | Tick | Neighbours | Told | Late | Starved

# -- effects


class Send(msgspec.Struct, frozen=True):
    """Send to `peer` if there is a way to it; may be lost."""

    peer: NodeId
    message: Message


class MemberChanged(msgspec.Struct, frozen=True):
    """What we believe of another member changed. Accuser and reason are in `after`.

    `before` is None for one never heard of, `after` is None for one that is forgotten.
    """

    subject: NodeId
    before: MemberClaim | None
    after: MemberClaim | None
    at: float


class Refuted(msgspec.Struct, frozen=True):
    """We were said to be worse than alive, or another life of ours is believed in: `me` outranks `heard`.

    `sender` told us; `heard.by` is whom it names as the accuser. Empty: it was broadcast. Ourselves: nobody has told us
    yet, but we have not run for so long that somebody must have missed us.
    """

    me: MemberClaim
    heard: MemberClaim
    sender: NodeId


class Admitted(msgspec.Struct, frozen=True):
    """These joiners have waited, and are sent the member list next. The driver tells the other members about them."""

    joiners: tuple[NodeId, ...]
    changes: tuple[MemberChanged, ...]  # that make them members; no effects of their own


Effect = Send | MemberChanged | Refuted | Admitted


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
