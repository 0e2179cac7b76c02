"""The DNS listener, which resolves the names of services."""

__all__ = ()
