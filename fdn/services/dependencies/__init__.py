"""The dependency graph of services, learned from real traffic.

Each node records which targets its services call, and a query merges the results of all nodes.
"""

__all__ = ()
