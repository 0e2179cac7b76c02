"""Service dependencies: each node learns from its own traffic which services call which, and a query merges the
results.
"""

__all__ = ()
