"""Downloads weights from the Hugging Face Hub, and verifies the cached files by hash. Every function blocks."""

import glob
import hashlib
import os
import re
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from fdn.errors import ConfigError, Corrupt, NotFound
from fdn.services.models.declaration import WeightSource
from fdn.services.models.settings import user_cache
from fdn.settings.path_checks import folder_fault
from fdn.values.exception_reports import message_of

__all__ = ("cache_fault", "download")


def download(source: WeightSource, names_in: Callable[[Path], Iterable[str]]) -> Path:
    """Download a repository, and return its folder in the hub's cache. A damaged file is downloaded again.

    `names_in` lists the files to verify in that folder.

    Raises:
        NotFound: The hub did not deliver.
        Corrupt: A file is damaged, and the hub did not replace it.
    """
    path = _snapshot(source, allow_patterns=list(source.files) or None)
    if damaged := [name for name in names_in(path) if _is_damaged(path / name)]:
        try:
            path = _snapshot(source, allow_patterns=list(map(glob.escape, damaged)), force_download=True)
            cause = "a second download has not mended it"
        except NotFound as error:
            cause = error.message
        if name := next((it for it in damaged if _is_damaged(path / it)), None):
            raise Corrupt(f"{path / name} does not match its hash, and {cause}", hint="check the network and the disk")
    return path


def cache_fault(repository: str) -> str:
    """Return why the hub's cache folder is unusable, or an empty string. A repository that is cached needs no check."""
    home = os.environ.get("HF_HOME") or user_cache() / "huggingface"
    named = os.environ.get("HF_HUB_CACHE") or os.environ.get("HUGGINGFACE_HUB_CACHE")
    cache = Path(os.path.expanduser(os.path.expandvars(named or Path(home, "hub"))))
    return "" if os.path.exists(cache / f"models--{repository.replace('/', '--')}") else folder_fault(cache)


def _snapshot(source: WeightSource, **options: Any) -> Path:
    try:
        from huggingface_hub import snapshot_download
    except ImportError:
        message = f"weights={source.text!r} is no local path, and the client of the model hub is not installed"
        raise ConfigError(message, hint="pip install '/path/to/the/clone[models]'") from None
    try:
        return Path(snapshot_download(source.repository, revision=source.revision, **options))
    except Exception as error:
        folder = "" if source.path is None else f"{source.path} does not exist, and "
        message = (
            f"{folder}the model hub did not deliver {source.repository}: {' '.join(message_of(error).split()):.400}"
        )
        raise NotFound(message, hint="check weights=, the network and HF_TOKEN") from error


def _is_damaged(file: Path) -> bool:
    """Return whether a cached file differs from its hash.

    The cache links each file to a blob that is named by its hash: the SHA-256 for a large file, or else the git object
    id.
    """
    name = file.readlink().name if file.is_symlink() else ""
    if not re.fullmatch("[0-9a-f]{40}|[0-9a-f]{64}", name):
        return False
    header = b"blob %d\0" % file.stat().st_size
    digest = hashlib.sha256() if len(name) == 64 else hashlib.sha1(header, usedforsecurity=False)
    with file.open("rb") as stream:
        return hashlib.file_digest(stream, lambda: digest).hexdigest() != name
