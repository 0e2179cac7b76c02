"""Schedules and logical clocks. Pure: the caller supplies the time."""

__all__ = ()
