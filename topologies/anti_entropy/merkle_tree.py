"""A Merkle tree of keys, versions and value digests, with sixteen children per node. Hashes are BLAKE3.

Merkle, "A digital signature based on a conventional encryption function" (1987); for replicas first in Dynamo (2007).
The digest of a key selects its leaf, so any set of keys is spread evenly. A subtree (a *part*) is named by a
hexadecimal prefix of that digest. Equal digests of a subtree mean equal contents; if they differ, so does at least one
child. With n keys of which d differ, finding them takes about 16 d log16(n) digests.

Digests are computed lazily: `put` only marks its key as dirty. The next query rehashes the changed paths, from the
leaves to the root.
"""

from collections.abc import Iterator
from typing import Final

import blake3

from fdn.topologies.anti_entropy.messages import EntrySummary, Version

__all__ = ("DEPTH", "DIGEST_BYTES", "MerkleTree", "digest_of")

DIGEST_BYTES: Final = 16  # a chance collision is expected once in 2**64 comparisons of different contents
DEPTH: Final = 4  # 65,536 leaves: about fifteen keys each, at a million keys
_DIGITS: Final = "0123456789abcdef"
_EMPTY: Final = bytes(DIGEST_BYTES)
_CHANGED_MAX: Final = 2048  # more dirty keys force an update, which bounds its duration
_BUCKET_DEPTH: Final = 2  # depth of the subtrees by which leaves are grouped
_SLOTS: Final = {digit: slice(at * DIGEST_BYTES, (at + 1) * DIGEST_BYTES) for at, digit in enumerate(_DIGITS)}
_NO_CHILDREN: Final = _EMPTY * len(_DIGITS)


def digest_of(data: bytes | bytearray) -> bytes:
    """Return the truncated BLAKE3 digest by which contents are compared."""
    return blake3.blake3(data).digest(DIGEST_BYTES)


class MerkleTree:
    """The Merkle tree of one replica: keys, versions and value digests, without the values."""

    __slots__ = ("_buckets", "_changed", "_children", "_root", "_summaries")

    def __init__(self) -> None:
        self._summaries: dict[bytes, EntrySummary] = {}
        self._changed: set[bytes] = set()  # dirty keys, which the structures below do not reflect yet
        self._buckets: dict[str, dict[str, tuple[bytes, ...]]] = {}  # bucket -> leaf -> sorted keys
        self._children: dict[str, bytearray] = {}  # the sixteen child digests of each non-empty subtree
        self._root = _EMPTY

    def __len__(self) -> int:
        return len(self._summaries)

    def get(self, key: bytes) -> EntrySummary | None:
        return self._summaries.get(key)

    def put(self, key: bytes, version: Version, digest: bytes) -> None:
        """Insert or replace the summary of a key."""
        self._summaries[key] = EntrySummary(key, version, digest)
        self._mark_dirty(key)

    def remove(self, key: bytes) -> None:
        """Remove a key. Idempotent."""
        if self._summaries.pop(key, None) is not None:
            self._mark_dirty(key)

    def count(self, subtree: str) -> int:
        """Return the number of keys in a subtree."""
        return sum(map(len, self._leaves(subtree).values())) if subtree else len(self)

    def digest(self, subtree: str) -> bytes:
        """Return the digest of a subtree; all zeros if it is empty."""
        self._update()
        return bytes(self._children.get(subtree[:-1], _NO_CHILDREN)[_SLOTS[subtree[-1]]]) if subtree else self._root

    def children(self, subtree: str) -> list[str]:
        """Return the names of the children of a subtree that is not a leaf."""
        return [subtree + digit for digit in _DIGITS]

    def summaries(self, subtree: str) -> Iterator[EntrySummary]:
        """Return the summaries in a subtree, in an order that is the same for equal contents."""
        return iter([self._summaries[key] for _, keys in sorted(self._leaves(subtree).items()) for key in keys])

    def is_subtree(self, subtree: str) -> bool:
        """Return whether a string is a valid name of a subtree."""
        return len(subtree) <= DEPTH and not subtree.strip(_DIGITS)

    def _mark_dirty(self, key: bytes) -> None:
        self._changed.add(key)
        if len(self._changed) > _CHANGED_MAX:
            self._update()

    def _leaves(self, subtree: str) -> dict[str, tuple[bytes, ...]]:
        self._update()
        if len(subtree) >= _BUCKET_DEPTH:
            return {
                leaf: it
                for leaf, it in self._buckets.get(subtree[:_BUCKET_DEPTH], {}).items()
                if leaf.startswith(subtree)
            }
        leaves: dict[str, tuple[bytes, ...]] = {}
        for name in self.children(subtree) if subtree else self._buckets:
            leaves.update(self._buckets.get(name, ()))
        return leaves

    def _update(self) -> None:
        """Rehash the leaves of all dirty keys, and their ancestors."""
        if not self._changed:
            return
        summaries, digests = self._summaries, {}
        for key in self._changed:
            leaf = _leaf_of(key)
            bucket = self._buckets.setdefault(leaf[:_BUCKET_DEPTH], {})
            keys = [it for it in sorted({key, *bucket.pop(leaf, ())}) if it in summaries]
            if keys:
                bucket[leaf] = tuple(keys)
            digests[leaf] = digest_of(b"".join([_digest_of_summary(summaries[it]) for it in keys])) if keys else _EMPTY
        self._changed.clear()
        for _ in range(DEPTH):
            digests = self._carry_up(digests)
        self._root = digests[""]

    def _carry_up(self, digests: dict[str, bytes]) -> dict[str, bytes]:
        """Store the new digests of some subtrees of one depth, and return the new digests of their parents."""
        parents: dict[str, bytearray] = {}
        for subtree, digest in digests.items():
            parent = subtree[:-1]
            children = parents[parent] = self._children[parent] = self._children.get(parent) or bytearray(_NO_CHILDREN)
            children[_SLOTS[subtree[-1]]] = digest
        for parent in [parent for parent, children in parents.items() if children == _NO_CHILDREN]:
            del self._children[parent]
        return {parent: _EMPTY if it == _NO_CHILDREN else digest_of(it) for parent, it in parents.items()}


def _leaf_of(key: bytes) -> str:
    return digest_of(key)[: DEPTH // 2].hex()


def _digest_of_summary(summary: EntrySummary) -> bytes:
    first, second = summary.version
    return digest_of(b"%d:%b:%d:%d:%b" % (len(summary.key), summary.key, first, second, summary.digest))
