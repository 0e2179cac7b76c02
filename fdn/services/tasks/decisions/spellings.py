"""Gives all spellings of one value the key of the spelling that is in use. Pure.

A stored key is the digest of a value as it was spelt, which leaders of every version compute alike. Only while a key
with an unusual spelling is in use do two rows link it with the digest of the canonical spelling.
"""

from collections.abc import Callable

from fdn.services.tasks.decisions.ledger import TaskLedger

__all__ = ("KeySpellings",)


class KeySpellings:
    """The links of one kind of key.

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
        """Return the key for a value with these two digests. The caller then uses the key, or releases it."""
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
        """Delete the link of a key that is out of use."""
        canonical = self._has_links and self._ledger.get_row(self._canonical, key)
        if canonical and not self._is_used(key):
            self._ledger.put_row(self._canonical, key, None)
            if self._ledger.get_row(self._spelt, canonical.decode()) == key.encode():
                self._ledger.put_row(self._spelt, canonical.decode(), None)
