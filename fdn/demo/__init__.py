"""The implementation of `fdn up`: a local cluster of processes, and a demonstration that runs on it."""

__all__ = ()
