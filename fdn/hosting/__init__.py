"""Runs a node as a process: loading its apps, signals, restarts, and the parent of several nodes."""

__all__ = ()
