"""Leaderless replication: quorum registers and CRDTs. Start reading at `fdn.coordination.leaderless.part`."""

__all__ = ()
