"""Load balancing: chooses the instance of a service for the next call."""

__all__ = ()
