"""Publish and subscribe, and the delivery guarantees of events and casts."""

__all__ = ()
