"""Checks early that the folders and files are usable which a node first needs long after its start.

A settings section takes part by defining `path_faults`, which returns an error text or an empty string for each
setting. All functions here block.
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
    """Return the permission bits by which a folder's exposure is judged: its mode, or 0700 for a pod's private volume.

    With `fsGroup`, Kubernetes leaves root as the volume's owner. At each mount, it gives the volume to the pod's group,
    and sets the setgid bit.
    """
    is_of_pod = "KUBERNETES_SERVICE_HOST" in os.environ or folder.st_uid != os.geteuid()
    if is_of_pod and folder.st_mode & stat.S_ISGID and folder.st_gid in (os.getegid(), *os.getgroups()):
        return 0o700
    return stat.S_IMODE(folder.st_mode)


def _write_fault(existing: Path, wanted: object) -> str:
    """Try to create a file in `existing`. Return an error text that names `wanted`, or an empty string."""
    import tempfile  # imported lazily, because most nodes check no path

    try:
        tempfile.TemporaryFile(dir=existing).close()
    except OSError as error:
        return f"{wanted} cannot be written: {error.strerror}"
    return ""
