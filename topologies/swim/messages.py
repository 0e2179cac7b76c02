"""The messages of SWIM, and the limits that received messages must meet.

Messages are MessagePack arrays that begin with their name. Fields are only ever appended, with defaults.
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
    "COUNTER_LEAP_MAX",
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
    "flaw",
)

# What no honest node exceeds; past these a claim is ignored and counted, so that one peer cannot fill our memory.
CLAIMS_MAX: Final = 1024  # in one message
NEIGHBOURS_MAX: Final = 32  # in one Ack
GENERATION_MAX: Final = 2**32
COUNTER_MAX: Final = 2**53  # exact in every language's numbers
COUNTER_FIRST_MAX: Final = 2**48  # in the first claim about a member
COUNTER_LEAP_MAX: Final = 2**24  # between two claims of one generation; no node refutes that often
_ID_MAX: Final = 256
_TEXT_MAX: Final = 1024
_ENDPOINTS_MAX: Final = 16
_TAGS_MAX: Final = 64
_MAP_CHARS_MAX: Final = 8192
_AGE_MAX_S: Final = 10 * 365 * 86400.0


class Status(enum.StrEnum):
    """What is believed of a member, from best to worst news."""

    ALIVE = "alive"
    SUSPECT = "suspect"  # did not answer; has `suspicion` time to refute
    DEAD = "dead"  # did not refute; comes back with a higher incarnation
    LEFT = "left"  # said goodbye; final for its incarnation


class MemberClaim(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One statement about one member. SWIM section 4.2; carries the whole identity, so that it stands alone.

    Attributes:
        subject: The member spoken of.
        incarnation: The subject's incarnation; only the subject raises it.
        status: What is said.
        name: The subject's name for people.
        endpoints: Channel name to endpoint.
        tags: The subject's own labels.
        by: The claim's origin: the accuser of a SUSPECT or DEAD, else the subject.
        reason: Why, for people.
        age_s: Of DEAD and LEFT, how long ago the sender held it to have happened.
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


class Ping(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A direct probe. SWIM section 3.1."""

    seq: int  # chosen by the sender, echoed in the Ack
    claims: tuple[MemberClaim, ...] = ()  # piggybacked, section 4.1


class PingReq(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Asks a helper to probe `target` for the sender. SWIM section 3.1."""

    seq: int  # the requester's, echoed in the Ack that the helper forwards
    target: NodeId
    claims: tuple[MemberClaim, ...] = ()


class Ack(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The answer to a probe, from its target or through a helper."""

    seq: int
    claims: tuple[MemberClaim, ...] = ()
    neighbours: tuple[NodeId, ...] = ()  # the sender's neighbours on a sparse overlay, which can probe it for others


class Nack(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A helper's report that the probe's target has not answered it either. Lifeguard section IV-A."""

    seq: int  # the requester's
    claims: tuple[MemberClaim, ...] = ()


class Gossip(msgspec.Struct, frozen=True, array_like=True, tag=True, omit_defaults=True):
    """Claims that are sent on their own, without waiting for a Ping."""

    claims: tuple[MemberClaim, ...]
    is_told: bool = False  # the sender tells every member, so the receiver does not pass it on
    is_busy: bool = False  # a crowd waits at the sender, which will answer late


class PushPull(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A part of everything that the sender believes."""

    claims: tuple[MemberClaim, ...]
    reply: bool = False  # wanted: everything that the receiver believes


class Compare(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A digest of the sender's member list. If the receiver's digest differs, both exchange their whole lists."""

    summary: bytes  # see `Membership.summary`
    claims: tuple[MemberClaim, ...] = ()


Message = Ping | PingReq | Ack | Nack | Gossip | PushPull | Compare

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    """The bytes of a message."""
    return _encoder.encode(message)


def decode(data: bytes | bytearray | memoryview | msgspec.Raw) -> Message:
    """The message in these bytes.

    Raises:
        RemoteProtocolError: They hold none.
    """
    try:
        return _decoder.decode(data)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise RemoteProtocolError(
            f"no SWIM message: {error}; expected Ping, PingReq, Ack, Nack, Gossip, PushPull or Compare"
        ) from error


def flaw(claim: MemberClaim, held: MemberClaim | None = None) -> str | None:
    """Return why a claim is invalid, or None if it is valid.

    Args:
        claim: As it came.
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
