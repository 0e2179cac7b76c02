"""Aliases that give all encodings of one value the same `per` or `unique` key. Pure.

One value can have several encodings, such as a set in any order; see `fdn.services.tasks.equality`. A stored key is the
digest of the value as it was encoded, because leaders of every version compute that digest alike.

While a key with a non-canonical encoding is in use, two rows link it to the digest of the canonical form, one in each
direction. Another encoding of the value then finds the key in use through that link. The rows are deleted when the key
is no longer used.
"""

from collections.abc import Callable

from fdn.services.tasks.decisions.ledger import TaskLedger

__all__ = ("KeySpellings",)


class KeySpellings:
    """The aliases of one task name's `per` keys, or of its `unique` keys.

    Args:
        kind: `per` or `unique`.
        is_used: Returns whether a task or a limit still depends on a key.
    """

    def __init__(self, ledger: TaskLedger, kind: str, is_used: Callable[[str], bool]) -> None:
        self._ledger = ledger
        self._spelt = f"spelt-{kind}"
        self._canonical = f"canonical-{kind}"
        self._is_used = is_used
        self._has_links = bool(ledger.row_ids(self._canonical, "", 1))

    def key_for(self, own: str, canonical: str) -> str:
        """Return the key to use for a value: that of an equal value in use, or else `own`.

        `own` is the digest of the value as it was encoded, and `canonical` is the digest of its canonical form. This
        may store an alias, so the caller must use the key or call `release`.
        """
        linked = (self._has_links and self._ledger.get_row(self._spelt, canonical)) or b""
        if own == canonical and not linked:
            return own
        key = next((it for it in (own, linked.decode(), canonical) if it and self._is_used(it)), own)
        if key not in (canonical, linked.decode()):
            self._has_links = True
            self._ledger.put_row(self._spelt, canonical, key.encode())
            self._ledger.put_row(self._canonical, key, canonical.encode())
        return key

    def release(self, key: str) -> None:
        """Delete a key's alias rows, unless the key is still in use."""
        canonical = self._has_links and self._ledger.get_row(self._canonical, key)
        if canonical and not self._is_used(key):
            self._ledger.put_row(self._canonical, key, None)
            if self._ledger.get_row(self._spelt, canonical.decode()) == key.encode():
                self._ledger.put_row(self._spelt, canonical.decode(), None)
