"""The wire format of acknowledged delivery: spec 0001, section 4.8. The `read_*` functions validate all input.

A *stream* is the sequence numbering from one sender to one receiver. An ACK says that a message is queued at the
receiver, and a HANDLED says that its handler has finished it or given it back.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = (
    "ACK_RANGES_MAX",
    "DEPENDENCIES_MAX",
    "HANDLED",
    "QUERY",
    "SEQUENCE_BITS",
    "ClientTerm",
    "DeliveryAck",
    "Dependency",
    "MessageId",
    "Tag",
    "identity_with",
    "pack_ack",
    "pack_causal",
    "pack_handled",
    "pack_query",
    "read_ack",
    "read_causal",
    "read_handled",
    "read_identity",
    "read_message_id",
    "read_query",
    "read_tag",
    "read_term",
    "valid_term",
)

ACK_RANGES_MAX: Final = 64  # the most ranges in one ACK, and the most refused numbers
DEPENDENCIES_MAX: Final = 1024  # in one message
_LABEL_CHARACTERS_MAX: Final = 256
_NODE_CHARACTERS_MAX: Final = 256
_NUMBER_MAX: Final = 2**63 - 1
HANDLED: Final = "handled"  # the feature of a client that sends HANDLED
QUERY: Final = "query"  # the `to` of a HANDLED that requests a report
SEQUENCE_BITS: Final = 62  # of the random number from which a node counts its message ids
_HANDLED_MAX: Final = 2048  # numbers in one array of a HANDLED
_Numbers = Annotated[list[int], msgspec.Meta(max_length=_HANDLED_MAX)]
# The body of a report is (handled numbers, returned numbers).
_handled_decoder = msgspec.msgpack.Decoder(tuple[_Numbers, _Numbers])
_query_decoder: "msgspec.msgpack.Decoder[list[int]]" = msgspec.msgpack.Decoder(_Numbers)
_ack_decoder = msgspec.msgpack.Decoder(tuple[int, list[tuple[int, int]], list[int]])


class Tag(NamedTuple):
    """The delivery header of a message: the value of `MetaKey.DELIVERY`.

    Attributes:
        stream: The id of the sender's stream to this receiver; a random number above 0.
        floor: The lowest number that the sender may still send. Lower numbers were acknowledged, given up or rerouted.
        previous: The number of the preceding message with the same key; 0 if there is none to wait for.
    """

    stream: int
    floor: int
    previous: int


class ClientTerm(NamedTuple):
    """The place of a message among those that its client keeps: the value of `MetaKey.TERM` between nodes.

    Attributes:
        client: The client's id.
        series: A random number for the client's messages on one channel.
        number: The message's number in the series, which is equal in each attempt.
        term: Rises when the client goes on at another node, and repeats its undelivered messages there.
            None for a redelivery, which the client may not keep any more.
        floor: The client has repeated all undelivered messages of earlier terms above this number.
            None for a message that is itself repeated.
        key: The partition key, or else NUL and the subject, of an event that has overtaken no earlier event of its
            client. Otherwise empty.
    """

    client: str
    series: int
    number: int
    term: int | None
    floor: int | None
    key: str | bytes = ""

    @property
    def is_repeated(self) -> bool:
        """Whether the client repeats a message that a former node has taken."""
        return self.term is not None and self.floor is None


class MessageId(NamedTuple):
    """The identity of a message, equal for every retransmission and route.

    Attributes:
        origin: The id of the node or client that first published the message. Empty for a client's at-least-once
            message, which has only a `term`.
        sequence: The number that the origin gave the message.
        group: The queue group that this copy is for. One node may get one copy for its plain subscribers, and another
            for a group.
        term: Set for a message that its client keeps. It differs between the attempts.
    """

    origin: str
    sequence: int
    group: str = ""
    term: ClientTerm | None = None


class Dependency(NamedTuple):
    """A causal predecessor of a message, identified by sender, receiver and stream position.

    Attributes:
        origin: Node id of the sender.
        dest: Node id of the receiver.
        stream: The id of the sender's stream to that receiver.
        sequence: The highest number in that stream that precedes the message.
    """

    origin: str
    dest: str
    stream: int
    sequence: int


class DeliveryAck(NamedTuple):
    """A cumulative and selective acknowledgement for one stream.

    Attributes:
        stream: The id of the sender's stream.
        upto: This number and all lower numbers are settled at the receiver.
        ranges: The first and last number of each settled range above `upto`.
        refused: The numbers of messages without a recipient at the receiver. They are settled there, and may be
            rerouted.
    """

    stream: int
    upto: int
    ranges: Sequence[tuple[int, int]] = ()
    refused: Sequence[int] = ()


def read_tag(meta: Mapping[int, Any]) -> Tag | None:
    """Return the delivery header in `meta`, or None if it is missing or malformed."""
    match meta.get(MetaKey.DELIVERY):
        case [int(stream), int(floor), int(previous)] if (
            0 < stream <= _NUMBER_MAX and 0 < floor <= _NUMBER_MAX and 0 <= previous <= _NUMBER_MAX
        ):
            return Tag(stream, floor, previous)
    return None


def read_message_id(meta: Mapping[int, Any]) -> MessageId | None:
    """Return the message id in `meta`, or None if its origin or sequence is missing or malformed."""
    if MetaKey.SEQUENCE not in meta:
        return None
    match meta.get(MetaKey.ORIGIN), meta.get(MetaKey.SEQUENCE):
        case str(origin), int(sequence) if len(origin) <= _NODE_CHARACTERS_MAX and 0 < sequence <= _NUMBER_MAX:
            match meta.get(MetaKey.GROUPS):
                case [str(group)]:
                    return MessageId(origin, sequence, group)
            return MessageId(origin, sequence)
    return None


def read_identity(meta: Mapping[int, Any]) -> MessageId | None:
    """Return all by which a receiver recognises a duplicate: the message id, the client's term, both, or None."""
    identity = read_message_id(meta)
    # A copy for named subscriptions may reach a node that has had the event. Their clients drop the duplicates.
    if (term := read_term(meta)) is None or MetaKey.SUBSCRIBERS in meta:
        return identity
    match meta.get(MetaKey.GROUPS):
        case [str(group)]:
            return identity_with(term, identity, group)
    return identity_with(term, identity)


def identity_with(term: ClientTerm, identity: MessageId | None, group: str = "") -> MessageId:
    """Return the identity of a client's message from its term, and from its message id if it has one."""
    if identity is None:
        return MessageId("", term.series + term.number, group, term)
    return MessageId(identity.origin, identity.sequence, group, term)


def read_term(meta: Mapping[int, Any]) -> ClientTerm | None:
    """Return the value of `MetaKey.TERM` between nodes, or None if it is missing or malformed."""
    return valid_term(meta.get(MetaKey.TERM))


def valid_term(packed: object) -> ClientTerm | None:
    """Return a value as a term, or None if it is malformed."""
    match packed:
        case ClientTerm() as own:  # from this node, which has checked it
            return own
        case [
            str(client),
            int(series),
            int(number),
            int() | None as term,
            int() | None as floor,
            str() | bytes() as key,
        ] if len(client) <= _NODE_CHARACTERS_MAX:
            return ClientTerm(client, series, number, term, floor, key)
    return None


def pack_causal(label: str, dependencies: Sequence[Dependency]) -> list[Any]:
    """Return the value of `MetaKey.CAUSAL`."""
    return [label, [list(dependency) for dependency in dependencies]]


def read_causal(meta: Mapping[int, Any]) -> tuple[str, tuple[Dependency, ...]] | None:
    """Return the causal label and the dependencies in `meta`, or None if they are missing or malformed."""
    match meta.get(MetaKey.CAUSAL):
        case [str(label), list(packed)] if len(label) <= _LABEL_CHARACTERS_MAX and len(packed) <= DEPENDENCIES_MAX:
            dependencies = [_dependency(each) for each in packed]
            if None not in dependencies:
                return label, tuple(each for each in dependencies if each is not None)
    return None


def _dependency(packed: object) -> Dependency | None:
    match packed:
        case [str(origin), str(dest), int(stream), int(sequence)] if (
            len(origin) <= _NODE_CHARACTERS_MAX
            and len(dest) <= _NODE_CHARACTERS_MAX
            and 0 < stream <= _NUMBER_MAX
            and 0 < sequence <= _NUMBER_MAX
        ):
            return Dependency(origin, dest, stream, sequence)
    return None


def pack_ack(ack: DeliveryAck) -> tuple[int, Any]:
    """Return the envelope's `id` and the unencoded body of an ACK."""
    return ack.stream, (ack.upto, tuple(ack.ranges), tuple(ack.refused))


def read_ack(stream: int, body: Any) -> DeliveryAck | None:
    """Decode the body of an ACK, or return None if it is malformed."""
    try:
        upto, ranges, refused = _ack_decoder.decode(body)
    except ValueError, RecursionError:
        return None
    if len(ranges) > ACK_RANGES_MAX or len(refused) > ACK_RANGES_MAX or any(last < first for first, last in ranges):
        return None
    return DeliveryAck(stream, upto, ranges, refused)


def pack_handled(stream: int, handled: Sequence[int], returned: Sequence[int]) -> Iterator[Envelope]:
    """Yield the HANDLED messages that report the handled and the returned numbers of a stream."""
    for at in range(0, max(len(handled), len(returned)), _HANDLED_MAX):
        # An empty `to` marks a report, and `QUERY` a query.
        yield _handled("", stream, (handled[at : at + _HANDLED_MAX], returned[at : at + _HANDLED_MAX]))


def pack_query(stream: int, numbers: Sequence[int]) -> Iterator[Envelope]:
    """Yield the HANDLED messages that request a report on these numbers of a stream."""
    for at in range(0, len(numbers), _HANDLED_MAX):
        yield _handled(QUERY, stream, numbers[at : at + _HANDLED_MAX])


def read_handled(body: Any) -> tuple[list[int], list[int]] | None:
    """Return the handled and the returned numbers of a report, or None if the body is malformed."""
    try:
        return _handled_decoder.decode(body)
    except ValueError, TypeError, RecursionError:
        return None


def read_query(body: Any) -> list[int] | None:
    """Return the numbers of a query, or None if the body is malformed."""
    try:
        return _query_decoder.decode(body)
    except ValueError, TypeError, RecursionError:
        return None


def _handled(to: str, stream: int, body: object) -> Envelope:
    return Envelope(Kind.HANDLED, to, stream, 0, None, msgspec.Raw(msgspec.msgpack.encode(body)))
