"""Patterns over live and replayed events: a state that holds, a count, a sequence, and an absence."""

__all__ = ()
