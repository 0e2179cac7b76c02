"""Calls that survive: what is done, by a `Policy`, when a service fails or is slow."""

__all__ = ()
