"""The client packages for other languages, and what builds them for the tests, soaks and benchmarks."""

__all__ = ()
