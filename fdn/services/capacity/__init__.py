"""Capacity planning: estimates each service's knee from normal traffic, and the instances that next week needs.

The *knee* is the load at which a service saturates and its latency rises steeply.
"""

__all__ = ()
