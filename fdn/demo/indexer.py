"""The demonstration's app, which every node runs: an in-memory `index` service, an `add` service, and a task."""

import os

import msgspec

from fdn.app import App
from fdn.demo.gated_tasks import SLOTS, ship
from fdn.demo.source import IndexEntry, index_source
from fdn.scopes.context import Context

__all__ = ("FileSource", "IndexShard", "Indexed", "Sum", "add", "app")

app = App("demo")
app.task(retries=5, slots=SLOTS, keep="1h")(ship)


class FileSource(msgspec.Struct, frozen=True):
    """One file to index: its path, and its text as it is on the caller's disk."""

    path: str
    source: bytes


class Indexed(msgspec.Struct, frozen=True):
    """An index entry, and the node that made and holds it. A restarted node has lost the entries of its `pid`."""

    entry: IndexEntry
    node: str
    pid: int


class Sum(msgspec.Struct, frozen=True):
    """A sum, and the node that computed it."""

    sum: int
    node: str


# Parsing keeps a core busy for milliseconds. On a separate thread it does not block the node's loop, so the other nodes
# still see the node as healthy. A second thread would only compete for the GIL.
@app.service("index", version="1", threads=1)
class IndexShard:
    """This node's share of the index."""

    def __init__(self) -> None:
        self._entries: dict[str, IndexEntry] = {}

    def file(self, request: FileSource, context: Context) -> Indexed:
        """Index one file. This is idempotent: a second call replaces the file's entry."""
        entry = index_source(request.path, request.source)
        self._entries[entry.path] = entry
        return Indexed(entry, context.node, os.getpid())

    def find(self, name: str) -> list[str]:
        """Return the sorted paths of this node's files that define `name`."""
        return sorted(path for path, entry in self._entries.items() if name in entry.names)

    def files(self) -> dict[str, str]:
        """Return the digest of every file that this node holds, by path."""
        return {path: entry.digest for path, entry in self._entries.items()}


@app.service("add")
def add(a: int, b: int, context: Context) -> Sum:
    """Add two numbers: the smallest possible call. The reply names the node."""
    return Sum(a + b, context.node)
