"""The warnings about tasks, workflows and actors."""

__all__ = ()
