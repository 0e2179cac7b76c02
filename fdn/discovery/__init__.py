"""Node discovery. A setting names the sources (`fdn.values.sources`), and each kind of source has a strategy module."""

__all__ = ()
