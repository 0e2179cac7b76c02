"""Parsing and formatting of plain values: durations, sizes, times, text, addresses, arrays and tables."""

__all__ = ()
