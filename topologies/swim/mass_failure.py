"""Detection of mass failures in a large partial overlay.

Many simultaneous deaths break the links that must carry the reports of those deaths. Some members also die together
with all their neighbours, so that no node probes them. While a mass failure lasts, `Swim` probes its ring successor
(`fdn.topologies.swim.non_neighbour_probes`), and compares member lists afterwards. A death is *proven* if the member's
endpoint refused a connection. Proven deaths are repeated to peers that may have missed them.
"""

import collections
import math
from typing import Final

from fdn.topologies.identity import NodeId
from fdn.topologies.swim.interface import MemberChanged
from fdn.topologies.swim.messages import MemberClaim, Status
from fdn.topologies.swim.settings import SwimSettings

__all__ = ("REFUSED", "MassFailureDetector")

REFUSED: Final = "connection refused"  # prefix of the reason of an accusation that needs no confirmation
_ACCUSATIONS_MIN: Final = 3  # this many accusations in a short time indicate a mass failure
_AT_ONCE_INTERVALS: Final = 5.0
# how long a mass failure lasts after its latest accusation; also how long a lag counts
_MASS_FAILURE_INTERVALS: Final = 3.0
_RECENT_INTERVALS: Final = 30.0


class MassFailureDetector:
    """The recent accusations and proven deaths that one node has learned of.

    Attributes:
        active_until: Until when a mass failure is assumed.
        late_at: When this node last ran late.
    """

    def __init__(self, settings: SwimSettings) -> None:
        self._interval_s = settings.probe_interval_s
        self._accused_at: collections.deque[float] = collections.deque(maxlen=_ACCUSATIONS_MIN)
        self._proven: dict[NodeId, tuple[float, MemberClaim]] = {}  # proven deaths, the oldest first
        self.active_until = self.late_at = -math.inf

    def on_changed(self, change: MemberChanged) -> None:
        """Count an accusation, and remember a proven death."""
        before, after, now = change.before, change.after, change.at
        was_proven = self._proven.pop(change.subject, None)
        if before is None or after is None:
            return
        if before.status is Status.ALIVE and after.status in (Status.SUSPECT, Status.DEAD):
            self._accused_at.append(now)
            if (
                len(self._accused_at) == _ACCUSATIONS_MIN
                and now - self._accused_at[0] < _AT_ONCE_INTERVALS * self._interval_s
            ):
                self.active_until = now + _MASS_FAILURE_INTERVALS * self._interval_s
        if after.status is Status.DEAD and after.reason.startswith(REFUSED):
            self._proven[change.subject] = now, after
        elif was_proven and after.status is Status.ALIVE and after.generation == before.generation:
            self._proven.clear()  # a firewall has refused the connections, and the other verdicts may be wrong too

    def is_late(self, now: float) -> bool:
        """Return whether this node has run late recently."""
        return now < self.late_at + _MASS_FAILURE_INTERVALS * self._interval_s

    def is_moot(self, claim: MemberClaim, now: float) -> bool:
        """Return whether gossiping a suspicion is pointless, because its verdict will come before any refutation can.

        That holds for a refused connection, during a mass failure in which this node runs late.
        """
        is_swamped = now < self.active_until and self.is_late(now)
        return is_swamped and claim.status is Status.SUSPECT and claim.reason.startswith(REFUSED)

    def recent_proven_deaths(self, now: float) -> tuple[MemberClaim, ...]:
        """Return the proven deaths that a new neighbour, or a member with another list, may have missed."""
        since = now - _RECENT_INTERVALS * self._interval_s
        self._proven = {subject: it for subject, it in self._proven.items() if it[0] > since}
        return tuple(claim for _, claim in self._proven.values())
