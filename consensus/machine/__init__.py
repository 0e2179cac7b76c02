"""The replicated state machine: exactly-once sessions, a key-value store with revisions, and locks. Pure.

`Machine` applies committed commands in order, and all nodes that have applied the same commands hold the same bytes.
`Leases` decides on the leader which sessions have expired; `History` feeds watches.
"""

import importlib
from typing import TYPE_CHECKING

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
    "KeyValueStore",
    "Leases",
    "Machine",
    "MachineLimits",
    "MachineState",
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
    "read_state",
)

# A node that only sends commands does not import the code that applies them.
if TYPE_CHECKING:
    from fdn.consensus.machine.kv_store import KeyValueStore
    from fdn.consensus.machine.leases import Leases
    from fdn.consensus.machine.machine import Machine, MachineState, read_state
else:
    _MODULES = {
        "KeyValueStore": "kv_store",
        "Leases": "leases",
        "Machine": "machine",
        "MachineState": "machine",
        "read_state": "machine",
    }

    def __getattr__(name):
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(f"{__name__}.{_MODULES[name]}"), name)
