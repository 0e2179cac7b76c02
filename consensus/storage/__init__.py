"""Durable storage: everything that fdn keeps on a disk. No core imports this package; a driver runs it on a thread.

`files`, `database` and `rollback_mark` serve every store. `SqliteStorage` keeps a Raft log in a directory,
`MemoryStorage` keeps one in memory, and `CopyStorage` keeps values that need no log.
"""

__all__ = ()
