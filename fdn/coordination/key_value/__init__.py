"""The cluster's key-value store, and the counters and desired state that are built on it."""

__all__ = ()
