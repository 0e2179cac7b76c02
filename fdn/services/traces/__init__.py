"""Traces that are kept after a symptom, and grouped errors."""

__all__ = ()
