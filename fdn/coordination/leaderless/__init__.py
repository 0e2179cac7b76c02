"""Leaderless replication: quorum registers and CRDTs. Start with `part`."""

__all__ = ()
