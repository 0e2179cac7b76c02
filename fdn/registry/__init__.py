"""The service registry, with load balancing, resilience and the system requests.

They belong to the node's kernel, which every node runs, and are not pluggable parts.
"""

__all__ = ()
