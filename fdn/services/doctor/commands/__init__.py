"""`fdn doctor` and its checks."""

__all__ = ()
