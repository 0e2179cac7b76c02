"""The cluster's key-value store, and the counters and desired state that stand on it."""

__all__ = ()
