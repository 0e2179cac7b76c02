"""The warnings about calls and events."""

__all__ = ()
