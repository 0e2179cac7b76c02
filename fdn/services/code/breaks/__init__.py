"""Compares a new build with the running cluster. It runs in the pipeline's process, never on a node."""

__all__ = ()
