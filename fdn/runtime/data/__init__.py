"""The data plane: the links, relays and shared memory that carry users' messages."""

__all__ = ()
