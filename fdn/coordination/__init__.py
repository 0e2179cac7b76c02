"""Coordination on a node: the key-value store, locks, queues and replicated data. `group` drives the Raft core."""

__all__ = ()
