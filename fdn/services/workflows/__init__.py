"""Workflows: tasks whose steps, sleeps and signals are stored, and replayed after an interruption."""

__all__ = ()
