"""The reading side of durable streams: consumer groups, dead letters and replay."""

__all__ = ()
