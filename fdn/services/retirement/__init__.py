"""Retires a node: moves its votes, copies and leaderships to other members, so that its machine can be discarded."""

__all__ = ()
