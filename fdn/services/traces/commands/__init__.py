"""The commands `fdn trace` and `fdn errors`."""

__all__ = ()
