"""The scope that travels with a call: its trace, its deadline and its headers."""

__all__ = ()
