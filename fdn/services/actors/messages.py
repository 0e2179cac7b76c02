"""Wire messages of actors: calls and their replies, and the requests from a holder to its partition's leader."""

from typing import Any, Final, TypeVar

import msgspec

from fdn.errors import BadRequest, Cancelled, Error, NotFound, Overloaded, Unreachable
from fdn.messages.encoding import to_encodable
from fdn.messages.expectations import Unfit
from fdn.messages.payloads import packed_value
from fdn.values.unset_marks import SCALARS

__all__ = (
    "INNER_PREFIX",
    "ActorAlarm",
    "ActorCall",
    "ActorGrant",
    "ActorRecord",
    "ActorRedirect",
    "ActorStoreRequest",
    "CallOutcome",
    "ClaimActor",
    "CommitActor",
    "CommitActors",
    "InspectActor",
    "KeptReply",
    "ScanActors",
    "ScanStates",
    "TaskKey",
    "from_actor",
    "is_lost",
    "pack",
    "pack_value",
    "valid_key",
)

_E = TypeVar("_E", bound=BaseException)
# The errors that mean a call was lost in transit or in routing, unless `from_actor` has marked them; see `is_lost`.
_LOST: Final = (Unreachable, Cancelled, NotFound)
_UNENCODABLE: Final = (TypeError, ValueError, OverflowError, RecursionError, NotImplementedError, BufferError)
_KEY_BYTES_MAX: Final = 256
INNER_PREFIX: Final = "fdn.inner."  # begins the id that an actor's call derives for its call of another actor
TaskKey = tuple[str, str]  # the name and id of a task or workflow
_encode = msgspec.msgpack.Encoder(enc_hook=to_encodable).encode


class ActorCall(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """The payload of a call to `CLASS.METHOD`.

    Attributes:
        key: The actor's key.
        args: The method's arguments, by position or by name.
        kwargs: Further arguments by name.
        id: The deduplication id. A retried call with this id gets the first reply.
        number: Counts the calls of a handle that reuses `id` for one call after another; 0 for a user's id.
        chain: The actor calls that wait for this call, each as actor, method and turn. It reveals call cycles.
        hop: 0 requests the method's plain result. 1 requests a `CallOutcome` without type notes, and 3 one with them.
            2 is like 3, and forbids forwarding.
        handle: The handle's own id and number, if `id` is the user's.
        is_repeated: Whether an earlier attempt of this call may have arrived, or may still arrive.
        task: A task or workflow. The actor remembers `id` for as long as it lives.
        parameters: The names for `args` in the caller's class, or empty; see `fdn.values.stored_arguments`.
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
    parameters: str = ""


class ActorRedirect(msgspec.Struct, tag="redirect", omit_defaults=True):
    """The reply of a node that does not hold the actor, or of a leader that does not grant it.

    Attributes:
        holder: The id of the node to try next, or empty.
        version: The lowest version of the class that may read the actor's state, or 0.
    """

    holder: str = ""
    version: int = 0


class CallOutcome(msgspec.Struct, tag="done", omit_defaults=True):
    """The encoded result of a call, and the id of the node that ran it.

    Attributes:
        is_brief: Whether the method returned so quickly that more concurrent calls would not raise the throughput.
        earlier: If an earlier run of the calling method has got this reply: the number of the earlier runs' changes
            of this actor, from this call on.
    """

    holder: str
    result: bytes
    is_brief: bool = False
    earlier: int = 0


class ActorAlarm(msgspec.Struct, frozen=True, omit_defaults=True):
    """A stored call that is due at `at`, in seconds since 1970. `failures` counts its failed runs."""

    method: str
    args: list[bytes]
    at: float
    failures: int = 0
    error: str = ""
    headers: dict[str, str] | None = None  # the headers of the call that set the alarm
    is_constrained: bool = False  # as in `TurnEffects`
    parameters: str = ""  # the names for `args`; see `fdn.values.stored_arguments`


class KeptReply(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The outcome of a call, kept for deduplication until `expires_at`.

    Attributes:
        number: The call's `ActorCall.number`.
        digest: The checksum of the method and its arguments. It is inverted, and so negative, if the method raised.
        result: The encoded result or error; None if it was too large to keep.
        task: The task or workflow that keeps the reply renewed while it lives.
        since: The time of the call, if it had a user's id.
        headers: The checksum of the headers of a call with a user's id. An earlier release has stored None.
        turn: For an inner call, the number of the calling turn.
    """

    number: int
    digest: int
    expires_at: float
    result: bytes | None
    task: TaskKey | None = None
    since: float = 0.0
    headers: int | None = None
    turn: int = 0


class ActorRecord(msgspec.Struct, omit_defaults=True):
    """The stored metadata of one actor. Its state and its kept replies are separate rows.

    Attributes:
        holder: The id of the node that may commit, or empty.
        token: The fencing token of the holder. It never repeats.
        number: The number of the last commit under `token`.
        version: The version of the class that wrote the state.
        state_bytes: The size of the state; 0 without one.
        alarms: The alarms by name.
        sweep_at: When expired replies are deleted; 0 without replies.
        is_pinned: Whether an operator has chosen the holder.
        kept_until: Until this time, no node takes the actor from an unresponsive holder, which may be running an alarm.
    """

    holder: str = ""
    # The partition table's epoch, and the number of the grant under that leader.
    token: tuple[int, int] = (0, 0)
    number: int = 0
    version: int = 0
    state_bytes: int = 0
    alarms: dict[str, ActorAlarm] = {}
    sweep_at: float = 0.0
    is_pinned: bool = False
    kept_until: float = 0.0


class ActorGrant(msgspec.Struct, tag="grant"):
    """The reply to a successful claim: all stored data of the actor. Empty `state` means that none is stored."""

    record: ActorRecord
    state: bytes = b""
    replies: dict[str, KeptReply] = {}
    notes: bytes = b""


class ClaimActor(msgspec.Struct, tag="claim", omit_defaults=True):
    """A request to become an actor's holder.

    Attributes:
        version: The version of the sender's class.
        declines: Whether the sender only looks up the holder. If the sender is the holder, it gives the actor up.
    """

    actor: str
    version: int
    declines: bool = False


class CommitActor(msgspec.Struct, tag="commit", omit_defaults=True):
    """The changes of one or more calls. The reply is False if `token` is outdated.

    Attributes:
        number: Counts the commits under `token`, so that the leader ignores a duplicate.
        state: The new state. None keeps the state, and empty bytes delete it.
        notes: The state's type notes. None keeps them, and empty bytes delete them.
        replies: Replies to keep, by call id. None deletes a reply.
        alarms: All alarms. None keeps the alarms.
        outbox: Requests to other tenants, each as partition, tenant and request.
        successor: Unless it is None, the commit releases the actor. A node id reserves the actor for that node.
        pins: Whether rebalancing must leave the actor on `successor`.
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
    """A batch of encoded `CommitActor` messages. The reply lists their results, with None for a refused commit."""

    commits: list[msgspec.Raw]


class ScanActors(msgspec.Struct, tag="scan"):
    """A request for the first `limit` records whose `CLASS/KEY` begins with `prefix`."""

    prefix: str
    limit: int


class ScanStates(msgspec.Struct, tag="states"):
    """A request for one page of a class's saved states after the key `after`, each with its key and version.

    With `has_alarms`, the actor's alarms follow its state.
    """

    name: str
    after: str
    has_alarms: bool = False


class InspectActor(msgspec.Struct, tag="inspect"):
    """A request for an actor's stored data, as an `ActorGrant` that grants nothing. An unknown actor gives None."""

    actor: str


ActorStoreRequest = ClaimActor | CommitActor | CommitActors | ScanActors | ScanStates | InspectActor


def pack(value: Any, what: str = "the value") -> bytes:
    """Encode a value as a single buffer, so that it can be stored.

    Raises:
        BadRequest: MessagePack cannot hold the value.
    """
    try:
        return _encode(value)
    except _UNENCODABLE as error:
        raise _unencodable(what, error) from error


def pack_value(value: Any, kind: Any, what: str, *, may_note: bool = True, is_result: bool = False) -> bytes:
    """Encode an argument or a result with its note, for the annotation `kind`; see `packed_value`.

    Raises:
        BadRequest: MessagePack cannot hold the value, or it cannot arrive equal.
    """
    try:
        return _encode(value) if type(value) in SCALARS else packed_value(value, lambda: may_note, kind, is_result)
    except _UNENCODABLE as error:
        raise _unencodable(what, error) from error


def _unencodable(what: str, error: Exception) -> BadRequest:
    if isinstance(error, Unfit):
        return BadRequest(f"{what} cannot be sent: {error.finding}", hint=error.remedy)
    hint = "use plain values, dataclasses, msgspec.Structs or pydantic models"
    return BadRequest(f"{what} cannot be encoded: {error}", hint=hint)


def valid_key(key: object) -> str:
    """Return an actor's key as text. A whole number or a UUID stands for its text.

    Raises:
        BadRequest: The key has another type, is empty, too long, or holds a control character.
    """
    text = str(key) if type(key) is int or type(key).__name__ == "UUID" else key
    if not isinstance(text, str) or not text or not text.isprintable() or len(text.encode()) > _KEY_BYTES_MAX:
        hint = f"expected printable text of 1 to {_KEY_BYTES_MAX} bytes, a whole number or a UUID"
        raise BadRequest(f"{repr(key)[:100]} is not an actor's key", hint=hint)
    # The plain text, even if a subclass of `str`, such as an enum, overrides `__str__`.
    return str.__str__(text)


def from_actor(error: _E) -> _E:
    """Mark an error as an actor's own reply, so that no router takes it for a lost call and retries."""
    if isinstance(error, (*_LOST, Overloaded)):
        error.facts = {"from_actor": True, **getattr(error, "facts", {})}  # a user's subclass may lack `facts`
    return error


def is_lost(error: Error) -> bool:
    """Return whether a call must be retried, because the error is not the actor's own reply.

    The call has failed in transit, or it was refused for overload while an earlier attempt may still run.
    """
    # The fact `has_copies` means that an earlier attempt of the call may still run.
    is_open = isinstance(error, _LOST) or (isinstance(error, Overloaded) and "has_copies" in error.facts)
    return is_open and not error.facts.get("from_actor")
