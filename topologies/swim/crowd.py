"""Overload protection for a crowd: many members that start, restart or return from a partition at the same time.

A crowd makes every member slow. A failure detector that accuses the slow members creates more news for all of them.
`Crowd` tells the detector when to wait, and `Admission` turns the news of many joiners into one snapshot.
"""

import math
from typing import Final

from fdn.topologies.identity import NodeId
from fdn.topologies.sizes import HUGE_MEMBERS
from fdn.topologies.swim.messages import MemberClaim
from fdn.topologies.swim.settings import SwimSettings

__all__ = ("BATCHES_FROM", "PREVIEW_S_MAX", "Admission", "Crowd")

BATCHES_FROM: Final = 12  # other members, from which joiners may have to wait
_BUSY_INTERVALS: Final = 10.0  # for which a seed's announcement of a crowd, or an overloaded machine, counts
_ANNOUNCE_INTERVALS: Final = 7.0
_ARRIVAL_INTERVALS: Final = 0.25  # the unrest that one arrival adds
_CALM_INTERVALS: Final = 2.0  # unrest up to this level, eight arrivals, is normal
_UNBATCHED_MAX: Final = 3  # joiners in a row that get their answer immediately
_QUIET_INTERVALS: Final = 0.5  # without a new joiner, after which a batch is admitted
_HOLD_INTERVALS: Final = 3.0
_HOLD_S_MAX: Final = 3.0  # well below the default `join_timeout_s`
_RECOVERY_S: Final = 1.5  # after an overloaded moment; the driver looks at the load once a probe interval
_STARVED_QUIET_S: Final = 8.0  # without a new joiner, after which the load is not the crowd's
_STRAGGLER_S: Final = 1.0  # without a new joiner, once the load has fallen
_UNREADY_S: Final = 5.0  # after an overloaded moment, while a joiner must redial: a second batch would wait far longer
_STARVED_HOLD_S: Final = 120.0
_READING_LOOK_S: Final = 0.5
_READERS: Final = 20  # that get their preview at one look
_READERS_OVERLOADED: Final = 4
_CALM_LOOKS: Final = 3  # in a row that must find free processors
_READING_S_MAX: Final = 150.0
PREVIEW_S_MAX: Final = _READING_S_MAX + 30  # after which a joiner with a preview asks another member for its list
_LARGE_BATCH: Final = 40  # joiners, from which a batch waits for as long as others keep coming
_QUIET_S_EACH: Final = 0.0125  # without a new joiner, for each joiner of a large batch


class Crowd:
    """The signs of a crowd: waiting joiners, a seed's announcement, many arrivals, and a machine without processors.

    Attributes:
        announce_at: When this node announces a crowd next, if joiners wait.
        announced_until: Until when a seed's announcement counts.
    """

    def __init__(self, settings: SwimSettings) -> None:
        self._interval_s = settings.probe_interval_s
        self._members_min = settings.crowd_members_min
        self._unrest_s_max = settings.crowd_intervals_max * settings.probe_interval_s
        self._calm_at = -math.inf  # when the leaky bucket of arrivals is empty
        self.admission = Admission(settings)
        self.announce_at = self.announced_until = -math.inf

    def on_arrival(self, now: float) -> None:
        """Count a member that has joined, restarted or refuted an accusation."""
        self._calm_at = min(max(self._calm_at, now) + _ARRIVAL_INTERVALS * self._interval_s, now + self._unrest_s_max)

    def on_announcing(self, now: float) -> None:
        """This node has announced a crowd."""
        self.announce_at = now + _ANNOUNCE_INTERVALS * self._interval_s

    def on_announced(self, now: float) -> None:
        """A seed has announced a crowd."""
        self.announced_until = now + _BUSY_INTERVALS * self._interval_s

    def is_present(self, members: int, now: float) -> bool:
        """Whether a node that knows `members` living others must expect all of them to be slow."""
        if now < self.announced_until or self.admission.claims:
            return True
        has_unrest = self._calm_at - now > _CALM_INTERVALS * self._interval_s
        return members >= self._members_min and (has_unrest or self.is_starved(now))

    def is_starved(self, now: float) -> bool:
        """Whether this machine has lacked processors recently."""
        return now < self.admission.starved_at + _BUSY_INTERVALS * self._interval_s


class Admission:
    """The joiners that wait at this member for the member list. They are no members until they get it.

    The first few joiners wait for nothing. Further joiners form a batch, which closes when no other joiner follows and
    the machine has processors to spare.

    On a starved machine, a huge batch first gets a preview of itself, and goes on waiting while it reads that. A member
    dials others, and one that has yet to read its list would fetch the list again from each of them.

    Attributes:
        claims: The waiting joiners, the earliest first.
        starved_at: When this machine last lacked processors.
        previewed: The joiners that get the claims of their batch, a few at a time.
    """

    def __init__(self, settings: SwimSettings) -> None:
        self._is_on = settings.crowd_intervals_max > 0
        self._waiting_max = settings.members_max
        self._quiet_s = _QUIET_INTERVALS * min(settings.probe_interval_s, 1.0)
        self._hold_s = min(_HOLD_INTERVALS * settings.probe_interval_s, _HOLD_S_MAX)
        self.claims: dict[NodeId, MemberClaim] = {}
        self._ready: set[NodeId] = set()
        self._row = self._calm_looks = 0
        self.previewed: tuple[NodeId, ...] = ()
        self._unserved: tuple[NodeId, ...] = ()
        self._look_at = self._read_by = math.inf
        self._first_at = self._last_at = self.starved_at = -math.inf

    @property
    def due_at(self) -> float:
        """When to call `take`; infinite while no joiner waits."""
        if self.previewed or not self.claims:
            return self._look_at
        due_at, is_ready = self._first_at + self._hold_s, len(self._ready) == len(self.claims)
        if len(self.claims) >= _LARGE_BATCH:  # a second batch would cost every member far more than the wait
            quiet_s = min(_QUIET_S_EACH * len(self.claims) * (1 if is_ready else 3), _STARVED_QUIET_S)
            due_at = min(self._last_at + quiet_s, self._first_at + _STARVED_HOLD_S)
        elif is_ready:
            due_at = min(due_at, self._last_at + self._quiet_s)
        # Each batch keeps all members busy, and the joiners that have yet to start need those processors.
        starved_until = min(self.starved_at + _RECOVERY_S, self._last_at + _STARVED_QUIET_S)
        if self.starved_at > self._first_at:  # the last few starters are too few to show in the load
            quiet_s = _STRAGGLER_S if is_ready else _UNREADY_S
            starved_until = max(starved_until, min(self._last_at + quiet_s, self.starved_at + _STARVED_QUIET_S))
        return max(due_at, min(starved_until, self._first_at + _STARVED_HOLD_S))

    def holds(self, claim: MemberClaim, now: float, *, is_large: bool) -> bool:
        """Count a joiner, and return whether it must wait. Joiners of a small cluster never wait."""
        self._row = self._row + 1 if now < max(self._last_at + self._hold_s, self.starved_at + _RECOVERY_S) else 1
        self._last_at = now
        if not self._is_on or not is_large or self._row <= _UNBATCHED_MAX or len(self.claims) >= self._waiting_max:
            return False
        if not self.claims:
            self._first_at = now
        self.claims[claim.subject] = claim
        return True

    def on_ready(self, peer: NodeId) -> None:
        """A waiting joiner has asked for the member list, so its record has arrived."""
        self._ready.add(peer)

    def forget(self, peer: NodeId) -> None:
        """Remove a joiner that has died or left."""
        self.claims.pop(peer, None)
        self._ready.discard(peer)

    def preview(self, now: float, *, is_overloaded: bool) -> tuple[NodeId, ...]:
        """Return the joiners whose turn it is to get the preview. If all read at once, their links would time out."""
        if not self.previewed and len(self.claims) > HUGE_MEMBERS and self.starved_at > self._first_at:
            self.previewed = self._unserved = tuple(self.claims)
            self._read_by = now + _READING_S_MAX
        count = _READERS_OVERLOADED if is_overloaded else _READERS
        readers, self._unserved = self._unserved[:count], self._unserved[count:]
        if readers:
            self._calm_looks, self._look_at = 0, now + _READING_LOOK_S
        return readers

    def is_reading(self, now: float, *, is_overloaded: bool) -> bool:
        """Look at the load, and return whether the joiners are still busy with their preview."""
        self._calm_looks, self._look_at = 0 if is_overloaded else self._calm_looks + 1, now + _READING_LOOK_S
        return self._calm_looks < _CALM_LOOKS and now < self._read_by

    def take(self, now: float) -> list[MemberClaim]:
        """Remove and return the joiners that are ready. Return all if none is, or if the machine has been starved."""
        ready = [claim for peer, claim in self.claims.items() if peer in self._ready]
        batch = ready if ready and self.starved_at <= self._first_at else list(self.claims.values())
        if self.previewed:
            batch = [self.claims[peer] for peer in self.previewed if peer in self.claims]
        self.previewed, self._look_at = (), math.inf
        for claim in batch:
            self.forget(claim.subject)
        self._first_at = now
        return batch
