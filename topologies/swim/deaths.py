"""Notices many deaths at once in a large overlay of few links. They tear the links that must carry their news."""

import collections
import math
from typing import Final

from fdn.topologies.identity import NodeId
from fdn.topologies.swim.interface import MemberChanged
from fdn.topologies.swim.messages import MemberClaim, Status
from fdn.topologies.swim.settings import SwimSettings

__all__ = ("REFUSED", "Deaths")

REFUSED: Final = "connection refused"  # begins the reason of an accusation that needs no witnesses
_MANY: Final = 3  # accusations, from which some members may have died with all their neighbours
_AT_ONCE_INTERVALS: Final = 5.0
_MANY_INTERVALS: Final = 3.0  # after the latest of these accusations, or after this node ran late
_RECENT_INTERVALS: Final = 30.0


class Deaths:
    """The recent accusations and verdicts, as one node has heard them.

    Attributes:
        many_until: Until when many members count as dying at once.
        late_at: When this node last ran late.
    """

    def __init__(self, settings: SwimSettings) -> None:
        self._interval_s = settings.probe_interval_s
        self._accused_at: collections.deque[float] = collections.deque(maxlen=_MANY)
        self._proven: dict[NodeId, tuple[float, MemberClaim]] = {}  # verdicts after a refusal, the oldest first
        self.many_until = self.late_at = -math.inf

    def on_changed(self, change: MemberChanged) -> None:
        """Count an accusation, and remember a proven death."""
        before, after, now = change.before, change.after, change.at
        was_proven = self._proven.pop(change.subject, None)
        if before is None or after is None:
            return
        if before.status is Status.ALIVE and after.status in (Status.SUSPECT, Status.DEAD):
            self._accused_at.append(now)
            if len(self._accused_at) == _MANY and now - self._accused_at[0] < _AT_ONCE_INTERVALS * self._interval_s:
                self.many_until = now + _MANY_INTERVALS * self._interval_s
        if after.status is Status.DEAD and after.reason.startswith(REFUSED):
            self._proven[change.subject] = now, after
        elif was_proven and after.status is Status.ALIVE and after.incarnation[0] == before.incarnation[0]:
            self._proven.clear()  # a firewall has refused the connections, and the other verdicts may be wrong too

    def is_moot(self, claim: MemberClaim, now: float) -> bool:
        """Whether the accuser's verdict will come before this suspicion can reach its subject and be refuted."""
        is_swamped = now < min(self.many_until, self.late_at + _MANY_INTERVALS * self._interval_s)
        return is_swamped and claim.status is Status.SUSPECT and claim.reason.startswith(REFUSED)

    def recent(self, now: float) -> tuple[MemberClaim, ...]:
        """Return the proven deaths that a new neighbour, or a member with another list, may have missed."""
        since = now - _RECENT_INTERVALS * self._interval_s
        self._proven = {subject: it for subject, it in self._proven.items() if it[0] > since}
        return tuple(claim for _, claim in self._proven.values())
