"""Blobs: large immutable objects, named by their content and fetched in verified pieces from the nodes
that hold them.
"""

__all__ = ()
