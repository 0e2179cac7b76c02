"""Capacity: each service's knee from its normal traffic, and the instances that next week needs."""

__all__ = ()
