"""Stacks, profiles, live calls and logs of the whole cluster."""

__all__ = ()
