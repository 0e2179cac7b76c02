"""`bench roadmap`: the roadmap's criteria that no other benchmark measures. Each module has `measure()`."""

__all__ = ()
