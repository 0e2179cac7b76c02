"""The commands in the Raft log, and their results.

Both are MessagePack arrays that begin with a name and a version, as Raft's own messages are. Fields are only ever
appended, with defaults. A command that a version does not know fails on every node alike, so a new one is sent only
when all members know it.
"""

import enum
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import msgspec

from fdn.consensus.claims import Claim, ClaimKind, Item, LineOperation
from fdn.consensus.errors import RemoteProtocolError
from fdn.consensus.identity import LogIndex

__all__ = (
    "ABSENT",
    "Add",
    "CloseSession",
    "Command",
    "Compare",
    "CutRows",
    "Delete",
    "Do",
    "ExpireSessions",
    "Failure",
    "FailureCode",
    "Get",
    "Guard",
    "KeyValue",
    "OpenSession",
    "Operation",
    "Operator",
    "Property",
    "Put",
    "RefillQueue",
    "Result",
    "SkipRevisions",
    "Subscriptable",
    "Txn",
    "TxnResult",
    "decode_command",
    "encode_command",
)


def _name(name: str) -> str:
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


ABSENT: Final = 0  # the revisions and version of a key that there is not


class Put(msgspec.Struct, frozen=True, array_like=True, tag=_name):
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


class Delete(msgspec.Struct, frozen=True, array_like=True, tag=_name):
    """A transaction operation that deletes a key or prefix.

    Attributes:
        key: The key.
        prefix: Select all keys that begin with `key`.
    """

    key: str
    prefix: bool = False


class Get(msgspec.Struct, frozen=True, array_like=True, tag=_name):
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


class Add(msgspec.Struct, frozen=True, array_like=True, tag=_name):
    """A transaction operation that adds to a decimal number. A missing key counts as 0.

    Attributes:
        key: The key.
        amount: The number to add, which may be negative.
    """

    key: str
    amount: int = 1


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


class Txn(msgspec.Struct, frozen=True, array_like=True, tag=_name):
    """If all conditions hold, do these in their order, else those. All or nothing, and nothing in between.

    Attributes:
        guards: If one of them is not held, nothing is done at all, and the answer is a `Failure`: a holder that lost
            its lock without knowing writes nothing that it protected.
    """

    when: tuple[Compare, ...] = ()
    then: tuple[Put | Delete | Get | Add, ...] = ()
    otherwise: tuple[Put | Delete | Get | Add, ...] = ()
    guards: tuple[Guard, ...] = ()


class SkipRevisions(msgspec.Struct, frozen=True, array_like=True, tag=_name):
    """Make every later revision, and so every later fencing token, exceed `floor`. Only a restore sends this."""

    floor: int


class RefillQueue(msgspec.Struct, frozen=True, array_like=True, tag=_name):
    """Replace a queue's waiting items above the number `after` with `items`. Only a restore sends this."""

    name: str
    after: int
    items: tuple[Item, ...]


Operation: TypeAlias = Txn | LineOperation | SkipRevisions | RefillQueue


class OpenSession(msgspec.Struct, frozen=True, array_like=True, tag=_name):
    """Begin a session. Its number, the index of this command, is no secret; any caller that knows its handle acts for
    it.

    Attributes:
        owner: A name for people.
        ttl_s: How long it may be silent before it ends.
        delay_s: The lock delay: how long its locks stay unavailable after it expires: time for what its owner had sent
            off to arrive. Nothing is delayed when it is closed.
        handle: A number of `HANDLE_BITS` that the owner draws, and the answer. Asked for twice, it is the same session.
            0 for one that goes by its number, which any client can guess.
    """

    owner: str
    ttl_s: float
    delay_s: float = 0.0
    handle: int = 0


class CloseSession(msgspec.Struct, frozen=True, array_like=True, tag=_name):
    """End it: what is ephemeral of it goes. A session that there is not is closed already.

    Attributes:
        session: Its handle.
    """

    session: int


class ExpireSessions(msgspec.Struct, frozen=True, array_like=True, tag=_name):
    """The leader has found these silent for too long. Time enters the state in no other way.

    Attributes:
        sessions: Their numbers.
    """

    sessions: tuple[LogIndex, ...]


class Do(msgspec.Struct, frozen=True, array_like=True, tag=_name):
    """Carry out an operation once, however often it is asked for. Dissertation section 6.3.

    Attributes:
        session: Its handle.
        sequence: Of the request within its session, from 1.
        acknowledged: Up to here the client has its answers, so they need not be kept.
    """

    session: int
    sequence: int
    acknowledged: int
    operation: Operation


Command = OpenSession | CloseSession | ExpireSessions | Do


class FailureCode(enum.Enum):
    """Why a command changed nothing."""

    MALFORMED = "malformed"
    NO_SESSION = "no session"  # it has ended, and what was under way in it may or may not have been done
    ANSWERED = "answered"  # its answer was acknowledged, and is forgotten
    TOO_MUCH = "too much"  # one of the limits
    FENCED = "fenced"  # a guard is not held, or the session of a claim has ended
    CONFLICT = "conflict"  # with what others have said before


class Failure(msgspec.Struct, frozen=True, array_like=True, tag=_name):
    """It was refused, on every node alike, and nothing was changed."""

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

    _columns = ("key", "value", "created", "modified", "version")


class CutRows(tuple[KeyValue, ...]):
    """The first rows of a longer result. It is encoded as a plain tuple, so snapshots do not hold `total`.

    Attributes:
        total: Number of rows in the whole result.
    """

    total: int

    @classmethod
    def of(cls, rows: tuple[KeyValue, ...], total: int) -> tuple[KeyValue, ...]:
        """Mark `rows` as cut if they are fewer than `total`."""
        if total <= len(rows):
            return rows
        cut = cls(rows)
        cut.total = total
        return cut


class TxnResult(Subscriptable, frozen=True, array_like=True, tag=_name):
    """The result of a transaction.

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
        return tuple(rows.total if isinstance(rows, CutRows) else len(rows) for rows in self.rows)

    @property
    def count(self) -> int:
        """The number of rows that all operations matched together."""
        return sum(self.totals)


Result = TxnResult | Claim | Failure | int | None

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(Command)


def encode_command(command: Command) -> bytes:
    """Its bytes, for `Propose`."""
    return _encoder.encode(command)


def decode_command(data: bytes) -> Command:
    """The command.

    Raises:
        RemoteProtocolError: It is none that this version knows.
    """
    try:
        return _decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise RemoteProtocolError(f"{len(data)} bytes in the log are not a valid command: {error}") from error
