"""Decommissions a node: moves its votes, replicas and leaderships away, so that its machine can be discarded."""

__all__ = ()
