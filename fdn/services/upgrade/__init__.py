"""Restarts and rolling upgrades: a node drains, hands its leaderships over, stops, and starts again."""

__all__ = ()
