"""The journal: what changed in the cluster, when, why, and through which actor."""

__all__ = ()
