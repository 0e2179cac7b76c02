"""Execution of the user's functions: on the event loop, on threads, or in worker processes.

A feature, such as services or tasks, decides what to run and what the outcome means. This package provides the hooks,
concurrency slots, timeouts and cancellation. A *run* is one execution of a function.
"""

__all__: tuple[str, ...] = ()
