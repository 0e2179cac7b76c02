"""The system requests that every node serves: members, counters, round trips, stacks and topology."""

__all__ = ()
