"""The Raft consensus algorithm: one replicated log. Start with `fdn.consensus.raft.raft`."""

import importlib
from typing import TYPE_CHECKING

__all__ = (
    "Apply",
    "Cause",
    "ChangeMembers",
    "ChunkRead",
    "ClockJumped",
    "Compact",
    "Configuration",
    "ConnectionLost",
    "Durable",
    "Effect",
    "Entry",
    "EntryKind",
    "Input",
    "Message",
    "PeerStatus",
    "Persist",
    "PersistFailed",
    "Persisted",
    "ProgressState",
    "Proposal",
    "Propose",
    "Raft",
    "RaftRole",
    "RaftSettings",
    "RaftStatus",
    "Read",
    "ReadChunk",
    "Received",
    "Refusal",
    "RequestOutcome",
    "RequestResult",
    "Restore",
    "Restored",
    "RoleChanged",
    "Send",
    "Snapshot",
    "SnapshotFailed",
    "SnapshotTaken",
    "SnapshotWanted",
    "StoreChunk",
    "TakeSnapshot",
    "Tick",
    "TransferLeadership",
    "decode",
    "encode",
)

# A node without a log does not import the algorithm.
if TYPE_CHECKING:
    from fdn.consensus.raft.configuration import Configuration
    from fdn.consensus.raft.interface import (
        Apply,
        Cause,
        ChangeMembers,
        ChunkRead,
        ClockJumped,
        Compact,
        ConnectionLost,
        Durable,
        Effect,
        Input,
        PeerStatus,
        Persist,
        Persisted,
        PersistFailed,
        ProgressState,
        Proposal,
        Propose,
        RaftRole,
        RaftStatus,
        Read,
        ReadChunk,
        Received,
        Refusal,
        RequestOutcome,
        RequestResult,
        Restore,
        Restored,
        RoleChanged,
        Send,
        SnapshotFailed,
        SnapshotTaken,
        SnapshotWanted,
        StoreChunk,
        TakeSnapshot,
        Tick,
        TransferLeadership,
    )
    from fdn.consensus.raft.messages import Entry, EntryKind, Message, Snapshot, decode, encode
    from fdn.consensus.raft.raft import Raft
    from fdn.consensus.raft.settings import RaftSettings
else:
    # A name of `__all__` that is missing here comes from `interface`.
    _MODULES = {
        **dict.fromkeys(("Entry", "EntryKind", "Message", "Snapshot", "decode", "encode"), "messages"),
        "Configuration": "configuration",
        "Raft": "raft",
        "RaftSettings": "settings",
    }

    def __getattr__(name):
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(f"{__name__}.{_MODULES.get(name, 'interface')}"), name)
