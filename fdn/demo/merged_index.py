"""The demonstration's merged index, with one entry for each file, and its final checks."""

import collections
from collections.abc import Collection, Iterable, Mapping

from fdn.demo.indexer import Indexed
from fdn.demo.source import IndexEntry

__all__ = ("MergedIndex",)


class MergedIndex:
    """The driver's view of the whole index: the latest result for each file.

    A file is indexed twice if its first node dies. The second result replaces the first, so the file counts once.

    Attributes:
        results: The latest result, by path.
        replies: The number of recorded results, duplicates included.
    """

    def __init__(self) -> None:
        self.results: dict[str, Indexed] = {}
        self.replies = 0

    def record(self, result: Indexed) -> None:
        """Record one result."""
        self.results[result.entry.path] = result
        self.replies += 1

    def by_node(self) -> dict[str, int]:
        """Return the number of files that each node holds."""
        return dict(collections.Counter(result.node for result in self.results.values()))

    def held_by(self, pid: int) -> list[str]:
        """Return the sorted paths whose entries are in the memory of the process `pid`."""
        return sorted(path for path, result in self.results.items() if result.pid == pid)

    def is_complete(self, files: Collection[str]) -> bool:
        """Return whether the index has exactly these files."""
        return self.results.keys() == set(files)

    def counts_each_once(self, files: Collection[str]) -> bool:
        """Return whether the nodes' shares add up to the number of files."""
        return sum(self.by_node().values()) == len(files)

    def agrees_with(self, reference: Mapping[str, IndexEntry]) -> bool:
        """Return whether every entry equals the one in `reference`, which a single process has computed."""
        return {path: result.entry for path, result in self.results.items()} == dict(reference)

    def agrees_with_shares(self, shares: Iterable[Mapping[str, str]]) -> bool:
        """Return whether the nodes' shares add up to this index. Each share maps paths to digests.

        Two nodes may hold one file, if the reply to the first call was lost. Their digests must then agree.
        """
        held: dict[str, str] = {}
        for share in shares:
            for path, digest in share.items():
                if held.setdefault(path, digest) != digest:
                    return False
        return held == {path: result.entry.digest for path, result in self.results.items()}
