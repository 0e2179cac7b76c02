"""Suppresses repeated log entries, so that no peer can fill a log."""

import collections
import time
from typing import Final

__all__ = ("OF_ONE_MAX", "Repetitions")

OF_ONE_MAX: Final = 50  # things said of one peer within a minute
_AGAIN_S: Final = 60.0  # before the same is said once more
_KEPT_MAX: Final = 256
_PEERS_MAX: Final = 4096


class Repetitions:
    """Remembers the recent entries. Any thread may ask; two concurrent callers may both be told that an
    entry is new.
    """

    def __init__(self) -> None:
        self._said: collections.OrderedDict[tuple[str, ...], float] = collections.OrderedDict()
        self._counts: collections.Counter[str] = collections.Counter()  # by peer, since `_counted_from`
        self._counted_from = 0.0

    def is_new(self, who: str, *what: str) -> bool:
        """Return whether this entry about `who` is new within the last minute, and within the limit. If
        so, record it.
        """
        said, now = (who, *what), time.monotonic()
        if now - self._counted_from >= _AGAIN_S or len(self._counts) >= _PEERS_MAX:
            self._counts.clear()
            self._counted_from = now
        if now - self._said.get(said, -_AGAIN_S) < _AGAIN_S or self._counts[who] >= OF_ONE_MAX:
            return False
        self._counts[who] += 1
        self._said.pop(said, None)  # so that it comes to stand last
        self._said[said] = now
        if len(self._said) > _KEPT_MAX:
            self._said.popitem(last=False)
        return True
