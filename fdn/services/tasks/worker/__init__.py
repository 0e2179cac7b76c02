"""The worker's side of tasks: it pulls tasks to a node, runs their functions, and detects their deadlocks."""

__all__ = ()
