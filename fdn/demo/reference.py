"""The demonstration's reference result: the index made by one process, without a cluster.

`python -m fdn.demo.reference` writes a `ReferenceResult` as MessagePack to standard output.
"""

import sys
import time
from pathlib import Path

import msgspec

from fdn.demo.source import IndexEntry, choose_files, index_source, library_root

__all__ = ("ReferenceResult", "index_all")


class ReferenceResult(msgspec.Struct, frozen=True):
    """The index that a single process has computed, by path. `seconds` includes reading the files."""

    entries: dict[str, IndexEntry]
    seconds: float


def index_all(root: Path, paths: tuple[str, ...]) -> ReferenceResult:
    """Index every file, one after the other."""
    started = time.monotonic()
    entries = {path: index_source(path, (root / path).read_bytes()) for path in paths}
    return ReferenceResult(entries, time.monotonic() - started)


if __name__ == "__main__":
    _root = library_root()
    sys.stdout.buffer.write(msgspec.msgpack.encode(index_all(_root, choose_files(_root))))
