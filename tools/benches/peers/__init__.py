"""Other libraries, benchmarked beside fdn in the same run. None of them is ever a dependency of fdn."""

__all__ = ()
