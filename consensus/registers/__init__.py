"""Leaderless quorum registers on chosen replicas. Start with `fdn.consensus.registers.operation`."""

from fdn.consensus.registers.operation import LoadRegister, QuorumOperation, ReplicaRequest, StoreRegister
from fdn.consensus.registers.quorum import Quorum
from fdn.consensus.registers.register_store import NEVER, CopiesFull, Register, RegisterStore, Stamp

__all__ = (
    "NEVER",
    "CopiesFull",
    "LoadRegister",
    "Quorum",
    "QuorumOperation",
    "Register",
    "RegisterStore",
    "ReplicaRequest",
    "Stamp",
    "StoreRegister",
)
