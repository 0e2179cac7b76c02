"""The commands `fdn stream` and `fdn events`."""

__all__ = ()
