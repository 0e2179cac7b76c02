"""The detection of a key that most of a service's calls have, for a member's vitals."""

import collections
from collections.abc import Iterable
from typing import Final

__all__ = ("HotKeyDetector",)

_KEY_DECAY: Final = 0.9  # factor by which the counts of keys decay with each sample
_KEYS_MAX: Final = 200
_KEY_COUNT_MIN: Final = 2.5


class HotKeyDetector:
    """Finds hot keys by sampling the keys of a node's in-flight calls.

    A key with slow calls is seen in more samples, so the counts approximate the time spent on each key.
    """

    def __init__(self) -> None:
        # decayed counts, by service and key; a call without a key has the empty key
        self._seen: dict[tuple[str, str], float] = {}

    def add(self, calls: Iterable[tuple[str, str]]) -> dict[str, str]:
        """Record the service and key of each in-flight call. Return each service's key with over half of its counts."""
        seen = collections.Counter({it: count * _KEY_DECAY for it, count in self._seen.items()})
        seen.update(calls)
        self._seen = {it: count for it, count in seen.most_common(_KEYS_MAX) if count >= 1 - _KEY_DECAY}
        totals = collections.Counter[str]()
        for (service, _), count in seen.items():
            totals[service] += count
        return {
            service: key
            for (service, key), count in self._seen.items()
            if key and count >= _KEY_COUNT_MIN and count > totals[service] / 2
        }
