"""The commands in the Raft log, and their results.

Both are MessagePack arrays that begin with a name and a version, like Raft's own messages. Fields are only ever
appended, with defaults. An unknown command fails in the same way on every node of a version, so a new command is sent
only when all members know it.
"""

import enum
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import msgspec

from fdn.consensus.claims import Claim, ClaimKind, ClaimOperation, Item
from fdn.consensus.errors import RemoteProtocolError
from fdn.consensus.identity import LogIndex

__all__ = (
    "ABSENT",
    "Add",
    "CloseSession",
    "Command",
    "Compare",
    "Delete",
    "Expire",
    "ExpireSessions",
    "Failure",
    "FailureCode",
    "Get",
    "Guard",
    "KeepingAdd",
    "KeyValue",
    "OpenReserve",
    "OpenSession",
    "Operation",
    "Operator",
    "Property",
    "Put",
    "RefillQueue",
    "Replace",
    "Result",
    "SessionCommand",
    "SetAbsentWaiters",
    "SkipRevisions",
    "Subscriptable",
    "TruncatedEntries",
    "Txn",
    "TxnResult",
    "decode_command",
    "encode_command",
)


def _versioned_tag(name: str) -> str:
    return f"{name}/1"


class Property(enum.IntEnum):
    """The property of a key that `fdn.Compare` tests.

    Attributes:
        VALUE: The stored bytes.
        CREATED: The revision that created the key; 0 for a missing key.
        MODIFIED: The revision of the last write; 0 for a missing key.
        VERSION: The number of writes since creation, from 1; 0 for a missing key.
    """

    VALUE = 0
    CREATED = 1
    MODIFIED = 2
    VERSION = 3


class Operator(enum.IntEnum):
    """The operator of `fdn.Compare`.

    Attributes:
        EQUAL: The property equals the operand.
        UNEQUAL: The property differs from the operand.
        LESS: The property is less than the operand.
        GREATER: The property is greater than the operand.
    """

    EQUAL = 0
    UNEQUAL = 1
    LESS = 2
    GREATER = 3


ABSENT: Final = 0  # the revisions and the version of a missing key


class Put(msgspec.Struct, frozen=True, array_like=True, tag="Put/1"):
    """A transaction operation that sets a key.

    Attributes:
        ephemeral: Delete the key when the writer's session ends.
        key: The key.
        value: The stored bytes.
    """

    key: str
    value: bytes
    ephemeral: bool = False

    if TYPE_CHECKING:  # `kv.txn` encodes a string before the operation reaches the log

        def __init__(self, key: str, value: bytes | str, ephemeral: bool = False) -> None: ...


class Delete(msgspec.Struct, frozen=True, array_like=True, tag="Delete/1"):
    """A transaction operation that deletes a key or prefix.

    Attributes:
        key: The key.
        prefix: Select all keys that begin with `key`.
    """

    key: str
    prefix: bool = False


class Get(msgspec.Struct, frozen=True, array_like=True, tag="Get/1"):
    """A transaction operation that reads a key or prefix, in code point order.

    Attributes:
        limit: The maximum number of rows; 0 uses the store's limit of 1000.
        key: The key.
        prefix: Select all keys that begin with `key`.
        start: The first key to return.
    """

    key: str
    prefix: bool = False
    start: str = ""
    limit: int = 0


class Add(msgspec.Struct, frozen=True, array_like=True, tag="Add/1"):
    """A transaction operation that adds to a decimal number. A missing key counts as 0.

    The key keeps its expiry, unless the transaction has a `ttl`. An ephemeral key keeps its owner.

    Attributes:
        key: The key.
        amount: The number to add, which may be negative.
    """

    key: str
    amount: int = 1


class Replace(Put, frozen=True, tag="Replace/1"):
    """Change the value of a key, and keep its owner and its expiry. A missing key stays missing."""


class KeepingAdd(Add, frozen=True, tag="Add/2"):
    """Add to a key, and keep its owner and its expiry. In the log, `Add/1` makes the key permanent."""


class Expire(Delete, frozen=True, tag="Expire/1"):
    """Delete the expiry record of `key` if it holds `record`, and with it the key, unless a `Put` has followed it."""

    record: bytes = b""


class Compare(msgspec.Struct, frozen=True, array_like=True):
    """A condition of a transaction. The value of a missing key equals no value.

    Attributes:
        key: The key.
        property: The property to test.
        operator: The comparison operator.
        number: The operand for a revision or version.
        value: The operand for `Property.VALUE`.
    """

    key: str
    property: Property
    operator: Operator
    number: int = ABSENT
    value: bytes = b""

    if TYPE_CHECKING:  # as for `Put`

        def __init__(
            self, key: str, property: Property, operator: Operator, number: int = ABSENT, value: bytes | str = b""
        ) -> None: ...


class Guard(msgspec.Struct, frozen=True, array_like=True):
    """A fencing condition: the transaction runs only while this token holds the primitive.

    Attributes:
        kind: The kind of primitive.
        name: The name of the primitive.
        token: The fencing token. It exceeds the token of every earlier holder that this holder excludes.
    """

    kind: ClaimKind
    name: str
    token: int


class Txn(msgspec.Struct, frozen=True, array_like=True, tag="Txn/1"):
    """An atomic, isolated transaction: apply `then` in order if all of `when` hold, and `otherwise` if not.

    Attributes:
        guards: Fencing conditions. If one fails, neither branch runs, and the result is a `Failure`. So a holder that
            has lost its lock without knowing cannot write what the lock protects.
    """

    when: tuple[Compare, ...] = ()
    then: tuple[Put | Delete | Get | Add | Replace | KeepingAdd | Expire, ...] = ()
    otherwise: tuple[Put | Delete | Get | Add | Replace | KeepingAdd | Expire, ...] = ()
    guards: tuple[Guard, ...] = ()


class SkipRevisions(msgspec.Struct, frozen=True, array_like=True, tag="SkipRevisions/1"):
    """Make every later revision, and so every later fencing token, exceed `floor`, after a restore or recovery."""

    floor: int


class RefillQueue(msgspec.Struct, frozen=True, array_like=True, tag="RefillQueue/1"):
    """Replace a queue's waiting items above the number `after` with `items`. Only a restore sends this."""

    name: str
    after: int
    items: tuple[Item, ...]


Operation: TypeAlias = Txn | ClaimOperation | SkipRevisions | RefillQueue


class OpenSession(msgspec.Struct, frozen=True, array_like=True, tag="OpenSession/1"):
    """Open a client session.

    The session's number is the index of this command, and is public. Any caller that knows the session's handle can act
    in the session.

    Attributes:
        owner: A human-readable name.
        ttl_s: How long the session may go without a renewal before it expires.
        delay_s: The lock delay: how long the session's locks stay unavailable after it expires, so that its owner's
            requests in flight can arrive. `CloseSession` causes no delay.
        handle: A random number of `HANDLE_BITS` bits that the owner chooses; it is also the result. A retry with the
            same handle returns the same session. With 0, the session's number is its handle, which any client can
            guess.
    """

    owner: str
    ttl_s: float
    delay_s: float = 0.0
    handle: int = 0


class CloseSession(msgspec.Struct, frozen=True, array_like=True, tag="CloseSession/1"):
    """Close a session, and remove its ephemeral keys and claims. Closing an unknown session does nothing.

    Attributes:
        session: The session's handle.
    """

    session: int


class ExpireSessions(msgspec.Struct, frozen=True, array_like=True, tag="ExpireSessions/1"):
    """End the sessions whose leases have expired on the leader. Time affects the state in no other way.

    Attributes:
        sessions: The sessions' numbers.
    """

    sessions: tuple[LogIndex, ...]


class SetAbsentWaiters(msgspec.Struct, frozen=True, array_like=True, tag="Absent/1"):
    """Name the waiters of one wait queue whose owners are disconnected or dead. All other waiters are present.

    Attributes:
        claims: The numbers of the absent waiters' claims.
    """

    kind: ClaimKind
    name: str
    claims: tuple[int, ...]


class OpenReserve(msgspec.Struct, frozen=True, array_like=True, tag="Reserve/1"):
    """Let claims exceed the size limit of the wait queues, so that a full job queue stops no consumer and no lock."""


class SessionCommand(msgspec.Struct, frozen=True, array_like=True, tag="Do/1"):
    """An operation in a session, which is applied once however often it is retried. Dissertation section 6.3.

    Attributes:
        session: The session's handle.
        sequence: The number of the request within its session, from 1.
        acknowledged: The client has received the results up to this sequence number, so they need not be cached.
    """

    session: int
    sequence: int
    acknowledged: int
    operation: Operation


Command = OpenSession | CloseSession | ExpireSessions | SetAbsentWaiters | OpenReserve | SessionCommand


class FailureCode(enum.Enum):
    """Why a command changed nothing."""

    MALFORMED = "malformed"
    NO_SESSION = "no session"  # the session has ended; its requests in flight may have been applied or not
    ANSWERED = "answered"  # the request was applied, but its result is not cached
    TOO_MUCH = "too much"  # a limit would be exceeded
    FENCED = "fenced"  # a guard is not held, or the session of a claim has ended
    CONFLICT = "conflict"  # the command contradicts the state that earlier commands have left


class Failure(msgspec.Struct, frozen=True, array_like=True, tag="Failure/1"):
    """The result of a refused command. Every node refuses it alike, and nothing is changed."""

    code: FailureCode
    message: str


class Subscriptable(msgspec.Struct, frozen=True):
    """A result that allows `row["value"]` beside `row.value`."""

    __iter__ = None  # Python would otherwise iterate with `row[0]`

    def __getitem__(self, field: str) -> Any:
        if field not in self:
            raise KeyError(field)
        return getattr(self, field)

    def __contains__(self, field: object) -> bool:
        return field in self.__struct_fields__ or isinstance(getattr(type(self), str(field), None), property)


class KeyValue(Subscriptable, frozen=True, array_like=True):
    """A row of the key-value store. `row.value` and `row["value"]` are equivalent.

    Attributes:
        session: The session that owns an ephemeral key; otherwise 0.
        key: The key.
        value: The stored bytes.
        created: The revision that created the key. Revisions are Raft log indexes.
        modified: The revision of the last write.
        version: The number of writes since creation, from 1.
    """

    key: str
    value: bytes
    created: int
    modified: int
    version: int
    session: int = 0

    # The fields that a printed table of rows shows.
    _columns = ("key", "value", "created", "modified", "version")


class TruncatedEntries(tuple[KeyValue, ...]):
    """The first entries of a truncated result. It is encoded as a plain tuple, so snapshots do not hold `total`.

    Attributes:
        total: Number of entries in the whole result.
    """

    total: int

    @classmethod
    def of(cls, rows: tuple[KeyValue, ...], total: int) -> tuple[KeyValue, ...]:
        """Return `rows`, marked as truncated if they are fewer than `total`."""
        if total <= len(rows):
            return rows
        cut = cls(rows)
        cut.total = total
        return cut


class TxnResult(Subscriptable, frozen=True, array_like=True, tag="TxnResult/1"):
    """The result of a transaction. It is true if `succeeded` is.

    Attributes:
        succeeded: Whether all conditions held.
        rows: The rows of each executed operation. `Get` gives the rows read, `Put` and `Delete` the previous rows, and
            `Add` the new row.
        revision: The revision of the transaction.
    """

    succeeded: bool
    rows: tuple[tuple[KeyValue, ...], ...]
    revision: int

    @property
    def totals(self) -> tuple[int, ...]:
        """Number of rows that each operation matched. `rows` holds at most 1000 of each."""
        return tuple(rows.total if isinstance(rows, TruncatedEntries) else len(rows) for rows in self.rows)

    @property
    def count(self) -> int:
        """The number of rows that all operations matched together."""
        return sum(self.totals)

    def __bool__(self) -> bool:
        return self.succeeded


Result = TxnResult | Claim | Failure | int | None

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(Command)


def encode_command(command: Command) -> bytes:
    """Encode a command as the data of a Raft `Proposal`."""
    return _encoder.encode(command)


def decode_command(data: bytes) -> Command:
    """Decode the data of a log entry.

    Raises:
        RemoteProtocolError: The data is not a command that this version knows.
    """
    try:
        return _decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise RemoteProtocolError(f"{len(data)} bytes in the log are not a valid command: {error}") from error
