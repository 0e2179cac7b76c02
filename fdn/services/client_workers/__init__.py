"""Clients as task workers and durable consumers. The node holds the grants, and a client only answers CALLs."""

__all__ = ()
