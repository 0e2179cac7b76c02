"""The commands `fdn dashboard` and `fdn top`."""

__all__ = ()
