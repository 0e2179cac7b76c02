"""The readers of data that earlier releases have stored, with one module for each store.

A store calls its module when it opens, and at a restore or an import. Its other code knows only today's formats.
Only this package names releases before the last one. A migration follows these rules:

- It never expires, because a backup or an export can bring old data back.
- It converts in memory where it can. A write is atomic, so a migration survives a crash and may run again.
- The last release still opens the result, and the migration accepts whatever that release stores or replicates.
- It may import the records of its store. The start of a node without data loads no migration.
"""

__all__ = ()
