"""Code over the cluster: which version of a module runs where, its callers, and what a new build would break."""

__all__ = ()
