"""Requests to consensus, from any node to the leader and back."""

__all__ = ()
