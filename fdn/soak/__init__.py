"""`fdn soak`: checked traffic through a running cluster, or through local nodes under faults. Not public API."""

__all__ = ()
