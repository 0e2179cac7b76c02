"""Running a node as a process: loading its apps, signals, restarts, and the supervision of several nodes."""

__all__ = ()
