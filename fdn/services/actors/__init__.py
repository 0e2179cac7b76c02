"""Actors: objects with a key and saved state, which run one call at a time on one node of the cluster.

The leader of a partition stores and grants them (`ledger`). A node with the code routes calls (`host`), and runs
the actors that it holds (`activation`, `instance`).
"""

__all__ = ()
