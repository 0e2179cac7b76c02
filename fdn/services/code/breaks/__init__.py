"""Finds breaking changes between a new build and the running cluster.

It runs in the process of `fdn code breaks`, typically in a CI pipeline, and never on a node.
"""

__all__ = ()
