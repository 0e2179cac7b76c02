"""The commands `fdn alerts` and `fdn problems`."""

__all__ = ()
