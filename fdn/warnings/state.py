"""The warnings about streams and shared state."""

__all__ = ()
