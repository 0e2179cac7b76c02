"""Partitions: replicated tables on disk, which carry tasks and actors. See `docs/explanation/partitions.md`."""

__all__ = ()
