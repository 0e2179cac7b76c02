"""`soak everything`: all features at once, under traffic and faults, for hours."""

__all__ = ()
