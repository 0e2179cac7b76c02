"""Aliases that give all encodings of one value the same `per` or `unique` key. Pure.

One value can have several encodings, such as a set in any order; see `fdn.services.tasks.canonical_values`. A stored
key is the digest of the value as it was encoded, because leaders of every version compute that digest alike.

While a key with a non-canonical encoding is in use, two rows link it to the digest of the canonical form, one in each
direction. Another encoding of the value then finds the key in use through that link. The rows are deleted when the key
is no longer used.
"""

from collections.abc import Callable

from fdn.services.tasks.decisions.task_store import TaskStore

__all__ = ("KeyAliases",)


class KeyAliases:
    """The aliases of one task name's `per` keys, or of its `unique` keys.

    Args:
        kind: `per` or `unique`.
        is_used: Returns whether a task or a limit still depends on a key.
    """

    def __init__(self, store: TaskStore, kind: str, is_used: Callable[[str], bool]) -> None:
        self._store = store
        self._key_by_canonical = f"spelt-{kind}"
        self._canonical_by_key = f"canonical-{kind}"
        self._is_used = is_used
        self._has_links = bool(store.row_ids(self._canonical_by_key, "", 1))

    def key_for(self, digest: str, canonical: str) -> str:
        """Return the key to use for a value: that of an equal value in use, or else `digest`.

        `digest` is the digest of the value as it was encoded, and `canonical` is the digest of its canonical form. This
        may store an alias, so the caller must use the key or call `release`.
        """
        linked = (self._has_links and self._store.get_row(self._key_by_canonical, canonical)) or b""
        if digest == canonical and not linked:
            return digest
        key = next((it for it in (digest, linked.decode(), canonical) if it and self._is_used(it)), digest)
        if key not in (canonical, linked.decode()):
            self._has_links = True
            self._store.put_row(self._key_by_canonical, canonical, key.encode())
            self._store.put_row(self._canonical_by_key, key, canonical.encode())
        return key

    def release(self, key: str) -> None:
        """Delete a key's alias rows, unless the key is still in use."""
        canonical = self._has_links and self._store.get_row(self._canonical_by_key, key)
        if canonical and not self._is_used(key):
            self._store.put_row(self._canonical_by_key, key, None)
            if self._store.get_row(self._key_by_canonical, canonical.decode()) == key.encode():
                self._store.put_row(self._key_by_canonical, canonical.decode(), None)
