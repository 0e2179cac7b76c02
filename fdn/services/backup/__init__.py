"""Backup and restore: one consistent, checksummed file of everything that a cluster stores."""

__all__ = ()
