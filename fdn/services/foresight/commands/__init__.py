"""The commands `fdn forecast`, `fdn anomalies` and `fdn advise`."""

__all__ = ()
