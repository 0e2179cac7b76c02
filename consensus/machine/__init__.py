"""The replicated state machine: exactly-once sessions, a key-value store with revisions, and locks. Pure.

`Machine` applies committed commands in order, and all nodes that have applied the same commands hold the same bytes.
`Leases` decides on the leader which sessions have expired; `History` feeds watches.

The package does not export `Machine`, so that a node that only sends commands does not import it.
"""

from fdn.consensus.machine.commands import (
    ABSENT,
    Add,
    CloseSession,
    Command,
    Compare,
    Delete,
    ExpireSessions,
    Failure,
    FailureCode,
    Get,
    Guard,
    KeyValue,
    OpenReserve,
    OpenSession,
    Operation,
    Operator,
    Property,
    Put,
    Result,
    SessionCommand,
    SetAbsentWaiters,
    Txn,
    TxnResult,
    decode_command,
    encode_command,
)
from fdn.consensus.machine.history import Compacted, History, KeyChange
from fdn.consensus.machine.limits import MachineLimits
from fdn.consensus.machine.sessions import HANDLE_BITS

__all__ = (
    "ABSENT",
    "HANDLE_BITS",
    "Add",
    "CloseSession",
    "Command",
    "Compacted",
    "Compare",
    "Delete",
    "ExpireSessions",
    "Failure",
    "FailureCode",
    "Get",
    "Guard",
    "History",
    "KeyChange",
    "KeyValue",
    "MachineLimits",
    "OpenReserve",
    "OpenSession",
    "Operation",
    "Operator",
    "Property",
    "Put",
    "Result",
    "SessionCommand",
    "SetAbsentWaiters",
    "Txn",
    "TxnResult",
    "decode_command",
    "encode_command",
)
