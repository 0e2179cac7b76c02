"""The service registry, with load balancing, resilience and the system requests. These are kernel, not parts."""

__all__ = ()
