"""A hash chain over the Raft log. Each entry's *link* is a checksum of that entry and all before it.

Two logs with the same last link are the same log. The chain detects what a checksum per row cannot: a row from another
log, a duplicate row, and a missing row.
"""

from typing import Final

import blake3

from fdn.consensus.raft.messages import Entry, Snapshot

__all__ = ("LINK_BYTES", "START", "link", "snapshot_link")

LINK_BYTES: Final = 16
START: Final = bytes(LINK_BYTES)  # before the first entry


def link(before: bytes, entry: Entry) -> bytes:
    """Return the link of `entry`, given the link `before` of the previous entry."""
    head = b"%d %d %d " % (entry.index, entry.term, entry.kind)
    digest: bytes = blake3.blake3(before + head + entry.data).digest(length=LINK_BYTES)
    return digest


def snapshot_link(snapshot: Snapshot) -> bytes:
    """Return the link at which the chain restarts after a snapshot from another node, whose links are unknown."""
    head = b"snapshot %d %d " % (snapshot.index, snapshot.term)
    digest: bytes = blake3.blake3(head + snapshot.digest).digest(length=LINK_BYTES)
    return digest
