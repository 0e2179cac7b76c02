"""The commands `fdn restart` and `fdn upgrade`."""

__all__ = ()
