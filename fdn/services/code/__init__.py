"""Code search over the running cluster: which version of a module runs where, and what calls it.

The members parse their own source on demand, and together form a distributed index. `fdn code breaks` uses the index to
find what a new build would break.
"""

__all__ = ()
