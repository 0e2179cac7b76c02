"""Bootstraps exactly one consensus group for a cluster: the founding rule, its inputs, and the report of a second
group.
"""

__all__ = ()
