"""The metrics part: collects a node's metrics on request, keeps their history, merges and exports them."""

__all__ = ()
