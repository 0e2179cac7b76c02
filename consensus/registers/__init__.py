"""Leaderless quorum registers on chosen replicas. Start with `fdn.consensus.registers.operation`."""

__all__ = ()
