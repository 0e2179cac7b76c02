"""Blobs: large immutable objects, named by their content and fetched in verified chunks from their holders."""

__all__ = ()
