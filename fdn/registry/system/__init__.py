"""System requests that every node answers: members, counters, round trips, stacks, topology."""

__all__ = ()
