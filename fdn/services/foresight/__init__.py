"""Forecasts, a ranking of what moved, and advice. Each is computed on request, from the members' own metrics."""

__all__ = ()
