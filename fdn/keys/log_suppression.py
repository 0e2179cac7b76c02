"""Suppresses duplicate log entries and limits the entries about each peer, so that no peer can fill a log."""

import collections
import time
from typing import Final

__all__ = ("ENTRIES_PER_PEER_MAX", "PeerLogSuppressor")

ENTRIES_PER_PEER_MAX: Final = 50  # the entries about one peer within a minute
_WINDOW_S: Final = 60.0  # the time for which a duplicate is suppressed
_KEPT_MAX: Final = 256
_PEERS_MAX: Final = 4096


class PeerLogSuppressor:
    """Remembers recent log entries. Any thread may use it, but two concurrent callers may both find an entry new."""

    def __init__(self) -> None:
        self._logged_at: collections.OrderedDict[tuple[str, ...], float] = collections.OrderedDict()
        self._counts: collections.Counter[str] = collections.Counter()  # by peer, since `_counted_from`
        self._counted_from = 0.0

    def is_new(self, who: str, *what: str) -> bool:
        """Return whether an entry about `who` should be logged, and record it if so.

        It should be logged unless it was logged within the last minute, or the peer has reached its limit.
        """
        entry, now = (who, *what), time.monotonic()
        if now - self._counted_from >= _WINDOW_S or len(self._counts) >= _PEERS_MAX:
            self._counts.clear()
            self._counted_from = now
        if now - self._logged_at.get(entry, -_WINDOW_S) < _WINDOW_S or self._counts[who] >= ENTRIES_PER_PEER_MAX:
            return False
        self._counts[who] += 1
        self._logged_at.pop(entry, None)  # reinsert the entry as the newest
        self._logged_at[entry] = now
        if len(self._logged_at) > _KEPT_MAX:
            self._logged_at.popitem(last=False)
        return True
