"""Calls of actors on the wire, and the messages between an actor's holder and its partition's leader."""

from typing import Any, Final, TypeVar

import msgspec

from fdn.errors import BadRequest, Cancelled, Error, NotFound, Overloaded, Unreachable
from fdn.messages.encoding import to_encodable

__all__ = (
    "ActorAlarm",
    "ActorCall",
    "ActorGrant",
    "ActorRecord",
    "ActorRedirect",
    "CallOutcome",
    "ClaimActor",
    "CommitActor",
    "CommitActors",
    "InspectActor",
    "KeptReply",
    "LedgerRequest",
    "ScanActors",
    "ScanStates",
    "TaskKey",
    "from_actor",
    "is_lost",
    "pack",
    "valid_key",
)

_E = TypeVar("_E", bound=BaseException)
_LOST: Final = (Unreachable, Cancelled, NotFound)
_KEY_BYTES_MAX: Final = 256
TaskKey = tuple[str, str]  # the name and id of a task or workflow
_encode = msgspec.msgpack.Encoder(enc_hook=to_encodable).encode


class ActorCall(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """The payload of a call to `CLASS.METHOD`.

    Attributes:
        key: The actor's key.
        args: The method's arguments, by position or by name.
        kwargs: Further arguments by name.
        id: A repeated call with this id gets the first reply.
        number: Counts the calls of a handle that reuses `id` for one call after another; 0 for a user's id.
        chain: The actor calls that wait for this call, each as actor, method and turn.
        hop: 0 asks for the method's result. 1 asks for a `CallOutcome`. 2 also forbids forwarding.
        handle: The handle's own id and number, if `id` is the user's.
        is_repeated: Whether an earlier copy of this call may have arrived, or may still arrive.
        task: The task or workflow for whose life the actor keeps `id`.
    """

    key: str | int
    args: list[msgspec.Raw] | dict[str, msgspec.Raw] = []
    kwargs: dict[str, msgspec.Raw] = {}
    id: str = ""
    number: int = 0
    chain: tuple[tuple[str, str, int], ...] = ()
    hop: int = 0
    handle: tuple[str, int] | None = None
    is_repeated: bool = False
    task: TaskKey | None = None


class ActorRedirect(msgspec.Struct, tag="redirect", omit_defaults=True):
    """The asked node does not hold the actor.

    Attributes:
        holder: The id of the node to ask instead, or empty.
        version: The lowest version of the class that may read the actor's state, or 0.
    """

    holder: str = ""
    version: int = 0


class CallOutcome(msgspec.Struct, tag="done", omit_defaults=True):
    """The encoded result of a call, and the id of the node that ran it.

    Attributes:
        is_brief: Whether the method has hardly waited, so that more calls at once would not raise the rate.
    """

    holder: str
    result: bytes
    is_brief: bool = False


class ActorAlarm(msgspec.Struct, frozen=True, omit_defaults=True):
    """A stored call that is due at `at`, in seconds since 1970. `failures` counts its runs that have raised."""

    method: str
    args: list[bytes]
    at: float
    failures: int = 0
    error: str = ""
    headers: dict[str, str] | None = None  # of the call that has set the alarm
    is_constrained: bool = False  # as in `TurnEffects`; version 0.3.0 stores False

    def displaces(self, earlier: "ActorAlarm | None") -> bool:
        """Return whether an earlier alarm is another call, which would be lost and not merely postponed."""
        return earlier is not None and (earlier.method, earlier.args) != (self.method, self.args)


class KeptReply(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The outcome of a call, kept until `expires_at`.

    Attributes:
        digest: Of the method and its arguments. It is inverted, and so negative, if the method has raised.
        result: The encoded result or error; None if there was no room for it.
        task: The task or workflow whose life renews the reply.
        since: The time of a call with a user's id.
    """

    number: int
    digest: int
    expires_at: float
    result: bytes | None
    task: TaskKey | None = None
    since: float = 0.0


class ActorRecord(msgspec.Struct, omit_defaults=True):
    """The stored facts of one actor. Its state and its kept replies are rows beside the record.

    Attributes:
        holder: The id of the node that may commit, or empty.
        token: The fencing token of the holder. It never repeats.
        number: The number of the last commit under `token`.
        version: The version of the class that wrote the state.
        state_bytes: The size of the state; 0 without one.
        alarms: The alarms by name.
        sweep_at: When expired replies are deleted; 0 without replies.
        is_pinned: Whether an operator has chosen the holder.
        kept_until: The time until which no node takes the actor from a silent holder, which may run a due alarm.
    """

    holder: str = ""
    token: tuple[int, int] = (0, 0)
    number: int = 0
    version: int = 0
    state_bytes: int = 0
    alarms: dict[str, ActorAlarm] = {}
    sweep_at: float = 0.0
    is_pinned: bool = False
    kept_until: float = 0.0


class ActorGrant(msgspec.Struct, tag="grant"):
    """Everything that is stored of an actor. Empty `state` means that none is stored."""

    record: ActorRecord
    state: bytes = b""
    replies: dict[str, KeptReply] = {}
    notes: bytes = b""


class ClaimActor(msgspec.Struct, tag="claim", omit_defaults=True):
    """Asks to hold an actor. With `declines`, the sender only asks for the holder, and gives up its own claim."""

    actor: str
    version: int
    declines: bool = False


class CommitActor(msgspec.Struct, tag="commit", omit_defaults=True):
    """The changes of one or more calls. The answer is False if `token` is outdated.

    Attributes:
        state: The new state. None keeps the state, and empty bytes delete it.
        notes: The notes on the state's types, in the way of `state`.
        replies: Replies to keep by call id. None forgets a reply.
        alarms: All alarms. None keeps the alarms.
        outbox: Requests to other tenants, each as partition, tenant and request.
        successor: Releases the actor, and reserves it for this node id, if any. None keeps holding.
    """

    actor: str
    token: tuple[int, int]
    number: int
    version: int
    state: bytes | None = None
    replies: dict[str, KeptReply | None] = {}
    alarms: dict[str, ActorAlarm] | None = None
    outbox: list[tuple[int, str, bytes]] = []
    successor: str | None = None
    pins: bool = False
    notes: bytes | None = None


class CommitActors(msgspec.Struct, tag="commits"):
    """The encoded `CommitActor`s of several actors. The answer lists their answers, with None for a refusal."""

    commits: list[msgspec.Raw]


class ScanActors(msgspec.Struct, tag="scan"):
    """Asks for the first records whose actor begins with `prefix`."""

    prefix: str
    limit: int


class ScanStates(msgspec.Struct, tag="states"):
    """Asks for one page of a class's saved states, after the key `after`: each with its key and version.

    With `has_alarms`, the actor's alarms follow its state. Version 0.2.0 sends none.
    """

    name: str
    after: str
    has_alarms: bool = False


class InspectActor(msgspec.Struct, tag="inspect"):
    """Asks for an `ActorGrant` that grants nothing. The answer is None for an unknown actor."""

    actor: str


LedgerRequest = ClaimActor | CommitActor | CommitActors | ScanActors | ScanStates | InspectActor


def pack(value: Any, what: str = "the value") -> bytes:
    """Encode a value in one piece, so that it can be stored.

    Raises:
        BadRequest: MessagePack cannot hold the value.
    """
    try:
        return _encode(value)
    except (TypeError, ValueError, OverflowError, RecursionError, NotImplementedError, BufferError) as error:
        hint = "use plain values, dataclasses, msgspec.Structs or pydantic models"
        raise BadRequest(f"{what} cannot be encoded: {error}", hint=hint) from error


def valid_key(key: object) -> str:
    """Return an actor's key as text. A whole number or a UUID stands for its text.

    Raises:
        BadRequest: The key has another type, is empty, too long, or holds a control character.
    """
    text = str(key) if type(key) is int or type(key).__name__ == "UUID" else key
    if not isinstance(text, str) or not text or not text.isprintable() or len(text.encode()) > _KEY_BYTES_MAX:
        hint = f"expected printable text of 1 to {_KEY_BYTES_MAX} bytes, a whole number or a UUID"
        raise BadRequest(f"{repr(key)[:100]} is not an actor's key", hint=hint)
    return str.__str__(text)


def from_actor(error: _E) -> _E:
    """Mark an error as the answer of an actor, which no router repeats."""
    if isinstance(error, (*_LOST, Overloaded)):
        error.facts = {"from_actor": True, **getattr(error, "facts", {})}  # a user's subclass may lack them
    return error


def is_lost(error: Error) -> bool:
    """Return whether another try may reach the actor, and must: the call has failed on its way, or has copies."""
    is_open = isinstance(error, _LOST) or (isinstance(error, Overloaded) and "has_copies" in error.facts)
    return is_open and not error.facts.get("from_actor")
