"""Backup and restore: one consistent, checksummed file of everything that a cluster stores.

A *run* is one backup or restore, and one node coordinates it. Each part that stores data supplies its *records* through
the hooks in `fdn.runtime.parts.backup_hooks`. An *item*, such as `streams/orders`, is a named group of records that a
restore can select. The *cut* is the one moment whose state a backup shows.
"""

__all__ = ()
