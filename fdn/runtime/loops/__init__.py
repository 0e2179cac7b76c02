"""A node's threads and event loops, and the calls between them."""

__all__ = ()
