"""Holds only the program by which a parent process of 0.6.0 starts its children."""

__all__ = ()
