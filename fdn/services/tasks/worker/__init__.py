"""The worker's side of tasks: it pulls tasks to a node, runs their functions, and watches their waits."""

__all__ = ()
