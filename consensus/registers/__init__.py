"""Leaderless quorum registers on chosen replicas. Start with `fdn.consensus.registers.operation`."""

from fdn.consensus.registers.copies import NEVER, Copies, CopiesFull, Register, Stamp
from fdn.consensus.registers.operation import Ask, Load, Operation, StoreCopy
from fdn.consensus.registers.quorum import Quorum

__all__ = (
    "NEVER",
    "Ask",
    "Copies",
    "CopiesFull",
    "Load",
    "Operation",
    "Quorum",
    "Register",
    "Stamp",
    "StoreCopy",
)
