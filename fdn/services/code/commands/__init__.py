"""The command `fdn code`."""

__all__ = ()
