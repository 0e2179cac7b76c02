"""Resilience for calls: retries, hedging, circuit breakers and limits, as set by a `Policy`."""

__all__ = ()
