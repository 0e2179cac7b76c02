"""Timers: functions that a node runs on a schedule."""

__all__ = ()
