"""Locks, semaphores, elections and barriers, and the leases under them."""

__all__ = ()
