"""Separates the failed CURVE handshakes of unknown peers from the harmless ones of the cluster's own nodes.

A node that knows only an address tries each node key in turn, and drops a dial when another dial succeeds first. The
listener sees both as failures without a key or an address. So such a failure is held for a few ticks, and is reported
only if no node has authenticated around that time. That can hide a stranger's single attempt.
"""

import collections
from dataclasses import dataclass
from typing import Final

from fdn.transports.keys import OTHER_KEY

__all__ = ("FailedHandshakes",)

_HELD_TICKS: Final = 4
_HELD_MAX: Final = 1024  # further failures would be duplicates: there are only a few listeners and reasons


@dataclass(slots=True)
class _Admission:
    """One successful authentication of a node, and the number of failures attributed to it."""

    tick: int
    explained: int = 0


class FailedHandshakes:
    """Holds anonymous failures. Any thread may add to it; one thread calls `tick`."""

    def __init__(self) -> None:
        self._tick = 0
        self._failures: collections.deque[tuple[int, str, str]] = collections.deque()
        self._admissions: collections.deque[_Admission] = collections.deque(maxlen=_HELD_MAX)

    def __bool__(self) -> bool:
        return bool(self._failures)

    def failed(self, endpoint: str, reason: str) -> None:
        """Hold a failure at this listener."""
        if len(self._failures) < _HELD_MAX:
            self._failures.append((self._tick, endpoint, reason))

    def admitted(self) -> None:
        """Record that a node has authenticated."""
        self._admissions.append(_Admission(self._tick))

    def tick(self, node_keys: int, *, is_last: bool = False) -> list[tuple[str, str]]:
        """Advance one tick. Return the endpoint and reason of each due failure that no admission explains.

        Args:
            node_keys: The number of node keys. One admission explains at most that many failures.
            is_last: Whether all held failures are due now.
        """
        self._tick += 1
        unexplained = []
        while self._admissions and self._admissions[0].tick < self._tick - 2 * _HELD_TICKS:
            self._admissions.popleft()
        admissions = tuple(self._admissions)
        while self._failures and (is_last or self._failures[0][0] + _HELD_TICKS <= self._tick):
            tick, endpoint, reason = self._failures.popleft()
            earliest = tick if reason == OTHER_KEY else tick - 1  # a superseded dial fails after the admission
            found = next((it for it in admissions if it.tick >= earliest and it.explained < node_keys), None)
            if found is None:
                unexplained.append((endpoint, reason))
            else:
                found.explained += 1
        return unexplained
