"""Registers on chosen replicas, without a leader. Start with `fdn.consensus.registers.operation`."""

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
