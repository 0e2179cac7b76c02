"""The messages of SWIM, and the limits that received messages must meet.

Messages are MessagePack arrays that begin with their tag. Fields are only ever appended, with defaults.
"""

import enum
from collections.abc import Mapping
from typing import Final

import msgspec

from fdn.topologies.errors import RemoteProtocolError
from fdn.topologies.identity import Incarnation, NodeId

__all__ = (
    "CLAIMS_MAX",
    "COUNTER_FIRST_MAX",
    "COUNTER_JUMP_MAX",
    "COUNTER_MAX",
    "GENERATION_MAX",
    "NEIGHBOURS_MAX",
    "Ack",
    "Compare",
    "Gossip",
    "MemberClaim",
    "Message",
    "Nack",
    "Ping",
    "PingReq",
    "PushPull",
    "Status",
    "decode",
    "encode",
    "validation_error",
)

# No correct node exceeds these limits. A claim beyond them is ignored and counted, so one peer cannot fill memory.
CLAIMS_MAX: Final = 1024  # in one message
NEIGHBOURS_MAX: Final = 32  # in one Ack
GENERATION_MAX: Final = 2**32
COUNTER_MAX: Final = 2**53  # exact in every language's numbers
COUNTER_FIRST_MAX: Final = 2**48  # in the first claim about a member
COUNTER_JUMP_MAX: Final = 2**24  # between two claims of one generation; no node refutes that often
# characters of a node id or a name; `_TEXT_MAX` is for a reason
_ID_MAX: Final = 256
_TEXT_MAX: Final = 1024
_ENDPOINTS_MAX: Final = 16
_TAGS_MAX: Final = 64
# of all keys and values of the endpoints and tags together
_MAP_CHARS_MAX: Final = 8192
_AGE_MAX_S: Final = 10 * 365 * 86400.0


class Status(enum.StrEnum):
    """A member's status, in order of increasing severity."""

    ALIVE = "alive"
    SUSPECT = "suspect"  # did not reply; must refute within the suspicion timeout
    DEAD = "dead"  # did not refute; comes back with a higher incarnation
    LEFT = "left"  # announced its departure; final for its incarnation


class MemberClaim(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One statement about one member's status. SWIM section 4.2. It carries the whole identity, so it stands alone.

    Attributes:
        subject: The member that the claim is about.
        incarnation: The subject's incarnation; only the subject raises it.
        name: The subject's name for people.
        endpoints: Channel name to endpoint.
        tags: The subject's own labels.
        by: The claim's origin: the accuser of a SUSPECT or DEAD, else the subject.
        reason: The reason for the status, for people.
        age_s: For DEAD and LEFT: the age of the sender's tombstone.
    """

    subject: NodeId
    incarnation: Incarnation
    status: Status
    name: str = ""
    endpoints: Mapping[str, str] = {}
    tags: Mapping[str, str] = {}
    by: NodeId = NodeId("")
    reason: str = ""
    age_s: float = 0.0

    @property
    def generation(self) -> int:
        """The boot generation, which rises at each restart of the subject."""
        return self.incarnation[0]


class Ping(msgspec.Struct, frozen=True, array_like=True, tag="Ping"):
    """A direct probe. SWIM section 3.1."""

    seq: int  # chosen by the sender, echoed in the Ack
    claims: tuple[MemberClaim, ...] = ()  # piggybacked, section 4.1


class PingReq(msgspec.Struct, frozen=True, array_like=True, tag="PingReq"):
    """Asks a helper to probe `target` for the sender. SWIM section 3.1."""

    seq: int  # the requester's, echoed in the Ack that the helper forwards
    target: NodeId
    claims: tuple[MemberClaim, ...] = ()


class Ack(msgspec.Struct, frozen=True, array_like=True, tag="Ack"):
    """The reply to a probe, from its target or through a helper."""

    seq: int
    claims: tuple[MemberClaim, ...] = ()
    neighbours: tuple[NodeId, ...] = ()  # the sender's neighbours in a partial overlay, which can probe it for others


class Nack(msgspec.Struct, frozen=True, array_like=True, tag="Nack"):
    """A helper's report that the probe's target has not replied to it either. Lifeguard section IV-A."""

    seq: int  # from the `PingReq`
    claims: tuple[MemberClaim, ...] = ()


class Gossip(msgspec.Struct, frozen=True, array_like=True, tag="Gossip", omit_defaults=True):
    """Claims that are sent on their own, without waiting for a Ping."""

    claims: tuple[MemberClaim, ...]
    is_told: bool = False  # the sender notifies every member, so the receiver does not forward the claims
    is_busy: bool = False  # announces a join storm: joiners wait at the sender, which will reply late


class PushPull(msgspec.Struct, frozen=True, array_like=True, tag="PushPull"):
    """The sender's whole member list, or one chunk of it."""

    claims: tuple[MemberClaim, ...]
    reply: bool = False  # whether the sender requests the receiver's list


class Compare(msgspec.Struct, frozen=True, array_like=True, tag="Compare"):
    """A digest of the sender's member list. If the receiver's digest differs, both exchange their whole lists."""

    summary: bytes  # see `MemberTable.summary`
    claims: tuple[MemberClaim, ...] = ()


Message = Ping | PingReq | Ack | Nack | Gossip | PushPull | Compare

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    """Serialize a message."""
    return _encoder.encode(message)


def decode(data: bytes | bytearray | memoryview | msgspec.Raw) -> Message:
    """Parse a message.

    Raises:
        RemoteProtocolError: The bytes are not a SWIM message.
    """
    try:
        return _decoder.decode(data)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise RemoteProtocolError(
            f"no SWIM message: {error}; expected Ping, PingReq, Ack, Nack, Gossip, PushPull or Compare"
        ) from error


def validation_error(claim: MemberClaim, held: MemberClaim | None = None) -> str | None:
    """Return why a claim is invalid, or None if it is valid.

    Args:
        held: The current claim about that member. Its identity is already validated.
    """
    generation, counter = claim.incarnation
    if not (0 <= generation <= GENERATION_MAX and 0 <= counter <= COUNTER_MAX):
        return f"incarnation {claim.incarnation} is out of range"
    if not 0.0 <= claim.age_s <= _AGE_MAX_S:
        return f"age {claim.age_s} s is out of range"
    if not 0 < len(claim.subject) <= _ID_MAX or len(claim.by) > _ID_MAX:
        return "a node id is empty or too long"
    if len(claim.name) > _ID_MAX or len(claim.reason) > _TEXT_MAX:
        return "name or reason is too long"
    if held is not None and claim.endpoints == held.endpoints and claim.tags == held.tags:
        return None
    if len(claim.endpoints) > _ENDPOINTS_MAX or len(claim.tags) > _TAGS_MAX:
        return f"{len(claim.endpoints)} endpoints and {len(claim.tags)} tags are too many"
    chars = 0
    for pairs in (claim.endpoints, claim.tags):
        for key, value in pairs.items():
            chars += len(key) + len(value)
    if chars > _MAP_CHARS_MAX:
        return "endpoints and tags are too long"
    return None
