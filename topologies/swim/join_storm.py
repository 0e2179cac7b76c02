"""Overload protection for a join storm: many members start, restart or return from a partition at the same time.

A join storm makes every member slow. If the failure detector accuses the slow members, it creates still more gossip for
all of them. `JoinStormDetector` detects a storm, so that the failure detector extends its timeouts. `JoinBatcher`
batches the joiners at a seed, so that one snapshot replaces an update for each joiner.

A machine is *starved* while it is short of processor time. Constants that end in `_INTERVALS` count probe intervals.
"""

import math
from typing import Final

from fdn.topologies.cluster_sizes import HUGE_MEMBERS
from fdn.topologies.identity import NodeId
from fdn.topologies.swim.messages import MemberClaim
from fdn.topologies.swim.settings import SwimSettings

__all__ = ("BATCHING_MEMBERS_MIN", "PREVIEW_S_MAX", "JoinBatcher", "JoinStormDetector")

BATCHING_MEMBERS_MIN: Final = 12  # from this many other members, joiners may have to wait for a batch
_BUSY_INTERVALS: Final = 10.0  # how long a seed's announcement of a storm, or a report of starvation, stays in effect
# between two announcements; below `_BUSY_INTERVALS`, so that the next comes in time
_ANNOUNCE_INTERVALS: Final = 7.0
_ARRIVAL_INTERVALS: Final = 0.25  # added to the leaky bucket for each arrival
_CALM_INTERVALS: Final = 2.0  # a bucket level up to this, eight arrivals, is normal
_UNBATCHED_MAX: Final = 3  # consecutive joiners that are admitted immediately
_QUIET_INTERVALS: Final = 0.5  # time without a new joiner, after which a batch is admitted
# the longest wait of a small batch on a machine that is not starved
_HOLD_INTERVALS: Final = 3.0
_HOLD_S_MAX: Final = 3.0  # well below the default `join_timeout_s`
_RECOVERY_S: Final = 1.5  # wait after a report of starvation; the driver checks the load once per probe interval
_STARVED_QUIET_S: Final = 8.0  # after this time without a new joiner, the load is not due to the storm
_STRAGGLER_S: Final = 1.0  # wait for a further joiner, once the load has fallen
_UNREADY_S: Final = 5.0  # replaces `_STRAGGLER_S` while a joiner must redial: a second batch would wait far longer
# the longest wait of a large batch, or of any batch on a starved machine
_STARVED_HOLD_S: Final = 120.0
_PREVIEW_CHECK_S: Final = 0.5
_READERS: Final = 20  # joiners that get their preview at each check of the load
# replaces `_READERS` while the machine is overloaded
_READERS_OVERLOADED: Final = 4
_CALM_CHECKS: Final = 3  # consecutive checks that must find free processors
# the longest time that a batch gets to process its preview
_READING_S_MAX: Final = 150.0
PREVIEW_S_MAX: Final = _READING_S_MAX + 30  # a joiner with a preview then requests another member's list
_LARGE_BATCH: Final = 40  # from this many joiners, a batch stays open for as long as more keep coming
_QUIET_PER_JOINER_S: Final = 0.0125  # quiet time that a large batch waits for, per joiner


class JoinStormDetector:
    """Detects a join storm from waiting joiners, a seed's announcement, a high arrival rate or CPU starvation.

    Attributes:
        admission: The joiners that wait at this node.
        announce_at: When this node next announces a storm, if joiners are waiting.
        announced_until: Until when a seed's announcement is in effect.
    """

    def __init__(self, settings: SwimSettings) -> None:
        self._interval_s = settings.probe_interval_s
        # in the settings, `crowd` means join storm
        self._members_min = settings.crowd_members_min
        self._bucket_s_max = settings.crowd_intervals_max * settings.probe_interval_s
        self._calm_at = -math.inf  # when the leaky bucket of arrivals is empty
        self.admission = JoinBatcher(settings)
        self.announce_at = self.announced_until = -math.inf

    def on_arrival(self, now: float) -> None:
        """Count a member that has joined, restarted or refuted an accusation."""
        self._calm_at = min(max(self._calm_at, now) + _ARRIVAL_INTERVALS * self._interval_s, now + self._bucket_s_max)

    def on_announcing(self, now: float) -> None:
        """Record that this node has announced a storm."""
        self.announce_at = now + _ANNOUNCE_INTERVALS * self._interval_s

    def on_announced(self, now: float) -> None:
        """Record that a seed has announced a storm."""
        self.announced_until = now + _BUSY_INTERVALS * self._interval_s

    def is_active(self, members: int, now: float) -> bool:
        """Return whether a join storm is in progress, so that all members may be slow.

        `members` is the number of other live members.
        """
        return self.has_arrivals(members, now) or (members >= self._members_min and self.is_starved(now))

    def has_arrivals(self, members: int, now: float) -> bool:
        """Return whether joiners or arrivals show a join storm. Unlike `is_active`, it disregards starvation."""
        if now < self.announced_until or self.admission.claims:
            return True
        return members >= self._members_min and self._calm_at - now > _CALM_INTERVALS * self._interval_s

    def is_starved(self, now: float) -> bool:
        """Return whether this machine has been short of processor time recently."""
        return now < self.admission.starved_at + _BUSY_INTERVALS * self._interval_s


class JoinBatcher:
    """Batches the joiners that wait at this node for the member list. They become members when they get it.

    The first few joiners are admitted at once. Further joiners form a batch, which closes when no other joiner follows
    and the machine has processors to spare. A joiner is *ready* once it has requested the member list.

    On a starved or busy machine, the joiners of a huge batch first get a *preview*: the claims of that batch. They keep
    waiting while they process it. Admitted joiners dial other members, and a joiner that had not processed its list
    yet would fetch it again from each of them.

    Attributes:
        claims: The waiting joiners, the earliest first.
        starved_at: When this machine was last short of processor time.
        busy_count: How many joiners of this batch arrived while the machine had no free processor.
        previewed: The joiners of the batch that is being previewed. They get the preview a few at a time.
    """

    def __init__(self, settings: SwimSettings) -> None:
        # in the settings, `crowd` means join storm
        self._is_on = settings.crowd_intervals_max > 0
        self._waiting_max = settings.members_max
        self._quiet_s = _QUIET_INTERVALS * min(settings.probe_interval_s, 1.0)
        self._hold_s = min(_HOLD_INTERVALS * settings.probe_interval_s, _HOLD_S_MAX)
        self.claims: dict[NodeId, MemberClaim] = {}
        self._ready: set[NodeId] = set()
        # joiners in quick succession, and consecutive checks that found free processors
        self._streak = self._calm_checks = 0
        self.busy_count = 0
        self.previewed: tuple[NodeId, ...] = ()
        # the joiners of `previewed` that have not got the preview yet
        self._unserved: tuple[NodeId, ...] = ()
        # during a preview: the next check of the load, and the latest end of the preview
        self._check_at = self._read_by = math.inf
        # `_first_at` is when the current batch began, and `_last_at` when the latest joiner arrived
        self._first_at = self._last_at = self.starved_at = -math.inf

    @property
    def due_at(self) -> float:
        """When to call `take_batch`; infinite while no joiner waits.

        During a preview, it is the next check of the load. Otherwise the batch's size decides:

        - A small batch closes `_hold_s` after it began. If all its joiners are ready, it closes earlier, after
          `_quiet_s` without a new joiner.
        - A large batch closes after a quiet time that grows with its size.

        Starvation postpones both, until the machine has recovered or no joiner has come for `_STARVED_QUIET_S`. If the
        machine was starved during this batch, the batch also waits briefly for a straggler. The result is at most
        `_STARVED_HOLD_S` after the batch began.
        """
        # `_check_at` is infinite unless a preview is in progress
        if self.previewed or not self.claims:
            return self._check_at
        due_at, is_ready = self._first_at + self._hold_s, len(self._ready) == len(self.claims)
        if len(self.claims) >= _LARGE_BATCH:  # a second batch would cost every member far more than the wait
            # wait three times as long while a joiner is not ready
            quiet_s = min(_QUIET_PER_JOINER_S * len(self.claims) * (1 if is_ready else 3), _STARVED_QUIET_S)
            due_at = min(self._last_at + quiet_s, self._first_at + _STARVED_HOLD_S)
        elif is_ready:
            due_at = min(due_at, self._last_at + self._quiet_s)
        # Each batch keeps all members busy, and the joiners that have yet to start need those processors.
        starved_until = min(self.starved_at + _RECOVERY_S, self._last_at + _STARVED_QUIET_S)
        if self.starved_at > self._first_at:  # the last few starting processes do not show in the load
            quiet_s = _STRAGGLER_S if is_ready else _UNREADY_S
            starved_until = max(starved_until, min(self._last_at + quiet_s, self.starved_at + _STARVED_QUIET_S))
        return max(due_at, min(starved_until, self._first_at + _STARVED_HOLD_S))

    def defer(self, claim: MemberClaim, now: float, *, is_large: bool) -> bool:
        """Count a joiner, and return whether it must wait. Joiners of a small cluster never wait."""
        self._streak = self._streak + 1 if now < max(self._last_at + self._hold_s, self.starved_at + _RECOVERY_S) else 1
        self._last_at = now
        if not self._is_on or not is_large or self._streak <= _UNBATCHED_MAX or len(self.claims) >= self._waiting_max:
            return False
        if not self.claims:
            self._first_at = now
        self.claims[claim.subject] = claim
        return True

    def on_ready(self, peer: NodeId) -> None:
        """Mark a waiting joiner as ready: it has requested the member list, so its record has arrived."""
        self._ready.add(peer)

    def forget(self, peer: NodeId) -> None:
        """Remove a joiner that has died or left."""
        self.claims.pop(peer, None)
        self._ready.discard(peer)

    def preview(self, now: float, *, is_overloaded: bool) -> tuple[NodeId, ...]:
        """Return the next joiners to get the preview. If all processed it at once, their links would time out."""
        lacks_processors = self.starved_at > self._first_at or 2 * self.busy_count > len(self.claims)
        if not self.previewed and len(self.claims) > HUGE_MEMBERS and lacks_processors:
            self.previewed = self._unserved = tuple(self.claims)
            self._read_by = now + _READING_S_MAX
        count = _READERS_OVERLOADED if is_overloaded else _READERS
        readers, self._unserved = self._unserved[:count], self._unserved[count:]
        if readers:
            self._calm_checks, self._check_at = 0, now + _PREVIEW_CHECK_S
        return readers

    def is_reading(self, now: float, *, is_overloaded: bool) -> bool:
        """Record one check of the load, and return whether the joiners are still busy with their preview."""
        self._calm_checks, self._check_at = 0 if is_overloaded else self._calm_checks + 1, now + _PREVIEW_CHECK_S
        return self._calm_checks < _CALM_CHECKS and now < self._read_by

    def take_batch(self, now: float) -> list[MemberClaim]:
        """Close the batch, and return its joiners.

        After a preview, the batch holds the previewed joiners. Otherwise it holds the ready joiners; or all joiners, if
        none is ready or the machine has been starved.
        """
        ready = [claim for peer, claim in self.claims.items() if peer in self._ready]
        batch = ready if ready and self.starved_at <= self._first_at else list(self.claims.values())
        if self.previewed:
            batch = [self.claims[peer] for peer in self.previewed if peer in self.claims]
        self.previewed, self._check_at = (), math.inf
        for claim in batch:
            self.forget(claim.subject)
        self._first_at, self.busy_count = now, 0
        return batch
