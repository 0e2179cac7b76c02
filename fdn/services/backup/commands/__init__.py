"""The commands `fdn backup` and `fdn restore`."""

__all__ = ()
