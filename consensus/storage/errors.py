"""The exceptions of storage. After any of them is raised, nothing further is changed on the disk."""

__all__ = ("DirectoryLocked", "LogCorrupted", "StorageError", "StorageFailed", "StorageForeign")


class StorageError(Exception):
    """A storage cannot be used."""


class DirectoryLocked(StorageError):
    """Another process uses the directory."""


class StorageForeign(StorageError):
    """The directory belongs to another node, or to a format that this version does not know."""


class LogCorrupted(StorageError):
    """The stored data differs from what was written: a checksum fails, or data is missing in the middle.

    An operator must decide what follows: the node's directory can be moved away, and the node added as a new one.
    """


class StorageFailed(StorageError):
    """A write failed. The content of the disk is unknown, so this storage refuses all further work.

    After a failed fsync, the kernel may drop the unwritten pages and report the next fsync as a success (PostgreSQL's
    "fsyncgate", 2018). Only a new process, which reads back what is really there, may continue.
    """
