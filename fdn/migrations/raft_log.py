"""The Raft log's mark from before 0.4.0, which lacks the time of the last write.

Log entries and snapshots need no migration: every member must apply them alike, so they keep their meaning for good.
"""

from pathlib import Path

__all__ = ("latest_write_ms",)


def latest_write_ms(log_folder: Path) -> int:
    """Return the latest Unix time at which the log can have been written. Copying may have moved it forward."""
    return int((log_folder / "mark").stat().st_mtime * 1000)
