"""Checks the folders and files that a node first uses long after its start. All functions block.

A settings section takes part with a method `path_faults`. It returns a fault, or an empty string, for each setting.
"""

import os
import stat
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fdn.settings import Settings

__all__ = ("PathCheck", "exposed_mode", "folder_fault", "path_checks")

PathCheck = Callable[[], dict[str, str]]


def path_checks(settings: "Settings") -> list[PathCheck]:
    """Return the checks that these settings call for."""
    checks: list[PathCheck] = [it.path_faults for it in settings.parts.values() if hasattr(it, "path_faults")]
    if spool := settings.blobs.spool_dir:
        checks.append(lambda: {"blobs.spool_dir": _write_fault(Path(spool), spool)})
    return checks


def folder_fault(folder: str | Path) -> str:
    """Return why this process cannot create a folder or write into it; empty if it can. Nothing is created."""
    path = Path(os.path.abspath(os.path.expanduser(folder)))
    return _write_fault(next(it for it in (path, *path.parents) if os.path.lexists(it)), path)


def exposed_mode(folder: os.stat_result) -> int:
    """Return a folder's mode, or 0700 for a volume that only its own pod can reach.

    Kubernetes' `fsGroup` leaves the volume to root, and gives it to the pod's group with the setgid bit at each mount.
    """
    is_of_pod = "KUBERNETES_SERVICE_HOST" in os.environ or folder.st_uid != os.geteuid()
    if is_of_pod and folder.st_mode & stat.S_ISGID and folder.st_gid in (os.getegid(), *os.getgroups()):
        return 0o700
    return stat.S_IMODE(folder.st_mode)


def _write_fault(existing: Path, wanted: object) -> str:
    import tempfile  # here, because most nodes check no path

    try:
        tempfile.TemporaryFile(dir=existing).close()
    except OSError as error:
        return f"{wanted} cannot be written: {error.strerror}"
    return ""
