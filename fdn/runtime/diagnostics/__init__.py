"""A node's records about itself: facts, journal, log lines, stacks and loaded code."""

__all__ = ()
