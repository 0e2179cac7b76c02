"""What a claim does to one node's SWIM core: it is ignored, refuted, counted as a confirmation, or stored.

A stored claim changes the member table. The probes, the suspicion timers, the history and the gossip then follow.
"""

import math
import random
from collections.abc import Mapping

import msgspec

from fdn.topologies.identity import NodeId
from fdn.topologies.swim.cut_detector import CUT_OFF, SWEEPING
from fdn.topologies.swim.interface import (
    MemberChanged,
    Refuted,
)
from fdn.topologies.swim.join_storm import PREVIEW_S_MAX
from fdn.topologies.swim.member_table import outranks
from fdn.topologies.swim.messages import (
    CLAIMS_MAX,
    COUNTER_FIRST_MAX,
    COUNTER_JUMP_MAX,
    Gossip,
    MemberClaim,
    Message,
    PushPull,
    Status,
    validation_error,
)
from fdn.topologies.swim.push_pull import PUSH_PULL_SCALE_MEMBERS
from fdn.topologies.swim.settings import SwimSettings
from fdn.topologies.swim.suspicion_timers import Suspicion
from fdn.topologies.swim.swim_state import LIVE, SwimState

__all__ = ("REASON_CHARS_MAX", "ClaimProcessor")

REASON_CHARS_MAX = 512
_STALL_REFUTATION_INTERVALS = 30.0  # least probe intervals between two pre-emptive refutations after stalls
_SETTLED_INTERVALS = 3.0  # from the last arrival of a join storm until member lists are compared
_DOUBTED_INTERVALS = 10.0  # how long a returned member's verdicts are doubted, while old ones still circulate
_BROADCAST_SENDER = NodeId("")  # the sender of a claim that came by broadcast


class ClaimProcessor:
    """Applies the claims of other members and of this node. `Swim` handles the inputs that carry or cause them.

    Attributes:
        is_broadcast: Whether the claims being applied reach all members without this node's gossip.
        remind_at: When the suspects are next reminded of their suspicion.
    """

    def __init__(self, state: SwimState, settings: SwimSettings, rng: random.Random) -> None:
        self.is_broadcast = False
        self.remind_at = 0.0
        self.suspicion_count = self.death_count = self.refutation_count = self.ignored_count = 0
        self._state = state
        self._settings = settings
        self._rng = rng
        self._membership = state.membership
        self._awareness = state.awareness
        self._prober = state.prober
        self._history = state.history
        self._suspicions = state.suspicions
        self._gossiper = state.gossiper
        self._join_storm = state.join_storm
        self._non_neighbours = state.non_neighbours
        self._mass_failure = state.mass_failure
        self._cuts = state.cuts
        self._advance = state.advance
        self._exchange = state.exchange
        self._doubted_until: dict[NodeId, float] = {}  # members that have refuted an accusation
        # the earliest time at which this node may again outbid an ALIVE claim about itself
        self._rise_at = 0.0
        # the earliest time of the next pre-emptive refutation after a stall
        self._stall_refutation_at = 0.0

    def apply_claims(
        self, message: Message, subjects: Mapping[NodeId, MemberClaim], sender: NodeId, now: float
    ) -> bool:
        """Apply the claims of a message.

        Args:
            subjects: The message's last claim about each subject. If all its claims counted, one forged message could
                raise an incarnation by many steps.

        Returns:
            Whether a claim may be about an outdated incarnation.
        """
        count = len(message.claims)
        self.ignored_count += max(0, count - CLAIMS_MAX)
        is_push_pull = isinstance(message, PushPull)
        # several claims about one subject: an earlier one may be outdated
        is_behind = count != len(subjects)
        get, suspicions = self._membership.table.get, self._suspicions.by_peer
        # the claims still to be sent to the sender, by subject; those that it has sent itself are removed
        waiting = self._gossiper.queue.waiting_for(sender)
        for subject, claim in subjects.items():
            held = get(subject)
            if held is claim:  # as in a simulator, where messages are not decoded
                if waiting:
                    waiting.pop(subject, None)
                continue
            if held is not None:  # fast path for known claims, which are most, and are many in a mass failure
                incarnation, status = claim.incarnation, claim.status
                if incarnation == held.incarnation:
                    if status is held.status and (
                        status is not Status.SUSPECT or not suspicions[subject].wants(claim.by)
                    ):
                        if waiting:
                            waiting.pop(subject, None)
                        continue
                elif incarnation < held.incarnation:
                    is_behind = True
                    continue
                # such a verdict only makes the member suspect; see the docstring of `fdn.topologies.swim.swim`
                if status is Status.DEAD and held.status in LIVE and (is_push_pull or self._doubts(claim.by, now)):
                    claim = msgspec.structs.replace(claim, status=Status.SUSPECT, age_s=0.0)
            self.apply(claim, sender, now)
        return is_behind

    def on_broadcast(self, claims: tuple[MemberClaim, ...], now: float, sender: NodeId = _BROADCAST_SENDER) -> None:
        """Apply claims that reach all members anyway, so that this node need not gossip them."""
        self.is_broadcast = True
        self.apply_claims(Gossip(claims), {claim.subject: claim for claim in claims[:CLAIMS_MAX]}, sender, now)
        self.is_broadcast = False

    def apply(self, claim: MemberClaim, sender: NodeId, now: float) -> None:
        """Apply one claim: ignore it, refute it, count it as a confirmation, or store it in the member table."""
        subject, me = claim.subject, self._membership.me
        held = me if subject == me.subject else self._membership.get(subject)
        confirms = (
            held is not None and held.status is claim.status is Status.SUSPECT and held.incarnation == claim.incarnation
        )
        if held is not None and not (
            self._suspicions.by_peer[subject].wants(claim.by) if confirms else outranks(claim, held)
        ):
            return  # most received claims are already known
        if validation_error(claim, held) is not None or _is_incarnation_jump(claim, held):
            self.ignored_count += 1
            return
        if held is me:
            self._refute(claim, sender, now)
            return
        if confirms:
            self._suspicions.confirm(subject, claim.by)
            self._history.add(claim, sender, now, confirms=True)
            if not (self.is_broadcast or self._mass_failure.is_moot(claim, now)):
                self._gossiper.spread(claim, now, confirms=True)
            return
        for change in self._membership.on_claim(claim, now):
            self.on_changed(change, now, sender)

    def suspect(self, peer: NodeId, reason: str, now: float) -> None:
        """Accuse a member in this node's name."""
        held = self._membership.get(peer)
        assert held is not None
        accusation = msgspec.structs.replace(
            held, status=Status.SUSPECT, by=self._membership.me.subject, reason=reason[:REASON_CHARS_MAX]
        )
        self.apply(accusation, self._membership.me.subject, now)

    def declare_dead(self, peer: NodeId, now: float) -> None:
        """Issue the verdict about a suspect that has not refuted in time."""
        held = self._membership.get(peer)
        assert held is not None
        reason = f"{held.reason[:REASON_CHARS_MAX]}; not refuted"
        verdict = msgspec.structs.replace(held, status=Status.DEAD, by=self._membership.me.subject, reason=reason)
        self.apply(verdict, self._membership.me.subject, now)

    def refute_after_stall(self, lag_s: float, now: float) -> None:
        """Refute pre-emptively after a stall in which peers must have accused this node, and start a push-pull."""
        # A message to every member would slow all of them further.
        if now < self._stall_refutation_at or self._join_storm.is_starved(now):
            return
        self._stall_refutation_at = now + _STALL_REFUTATION_INTERVALS * self._settings.probe_interval_s
        former = self._membership.me
        if self._membership.live_count and self._membership.raise_incarnation(former.incarnation):
            reason = f"it did not run for {lag_s:.1f} s"
            claim = msgspec.structs.replace(former, status=Status.SUSPECT, by=former.subject, reason=reason)
            self._refuted(claim, former.subject, now)
            self._exchange.due_at = min(self._exchange.due_at, now)

    def refute_in_advance(self, now: float) -> None:
        """Outrank the verdict that the other side of a cut has probably issued about this node."""
        former = self._membership.me
        if self._membership.raise_incarnation(former.incarnation):
            verdict = msgspec.structs.replace(former, status=Status.DEAD, reason=CUT_OFF)
            self._state.out.append(Refuted(self._membership.me, verdict, former.subject))
            self._spread(self._membership.me, now)

    def _refute(self, claim: MemberClaim, sender: NodeId, now: float) -> None:
        """Refute a claim about this node that outranks its own, by raising the incarnation."""
        if self._state.has_left:
            return
        if claim.status is Status.ALIVE:
            # A peer holds a higher incarnation of this node: a data directory was restored, or the node runs twice. Two
            # such processes would outbid each other for ever, so this step is rate-limited.
            if now < self._rise_at:
                return
            self._rise_at = now + self._settings.probe_interval_s
        if not self._membership.raise_incarnation(claim.incarnation):
            self.ignored_count += 1
            return
        self._awareness.on_accused()
        self._refuted(claim, sender, now)

    def _refuted(self, claim: MemberClaim, sender: NodeId, now: float) -> None:
        self.refutation_count += 1
        self._state.out.append(Refuted(self._membership.me, claim, sender))
        self._spread(self._membership.me, now)

    def _doubts(self, accuser: NodeId, now: float) -> bool:
        """Return whether a member may have issued its verdicts while it was cut off."""
        held = self._membership.get(accuser)
        is_accused = held is not None and held.status in (Status.SUSPECT, Status.DEAD)
        return is_accused or now < self._doubted_until.get(accuser, -math.inf)

    def on_changed(self, change: MemberChanged, now: float, sender: NodeId) -> None:
        """Emit a change of the member table, gossip it, and update the probes, timers and history that depend on it.

        Invariant: a member has a suspicion timer exactly while it is SUSPECT, which `apply` and `apply_claims` rely
        on. So each change drops the timer, and a SUSPECT claim starts a new one. The cases of the new claim:

        - None: the member is forgotten, with its queued claims and its history.
        - DEAD or LEFT: the member is no longer probed.
        - ALIVE or SUSPECT: the member is probed if it is a neighbour, or under a full mesh. A live member that has just
          introduced itself also gets a push-pull, unless this node awaits its seed's list.
        """
        before, after, peer = change.before, change.after, change.subject
        self._state.out.append(change)
        self._prober.is_large = self._membership.live_count > PUSH_PULL_SCALE_MEMBERS
        self._suspicions.drop(peer)
        if self._non_neighbours.is_large or after is None or after.status is Status.ALIVE:
            self._mass_failure.on_changed(change)
        if after is None:
            self._gossiper.queue.forget(peer)
            self._history.forget(peer)
            self._doubted_until.pop(peer, None)
            return
        if before is not None or after.status is not Status.ALIVE:  # a plain join is not worth a history entry
            self._history.add(after, sender, now)
        self._note_cut(before, after, now)
        is_arrival = after.status in LIVE and (before is None or before.status not in LIVE)
        # refutations in advance are cheap, and must not pass for a join storm
        is_in_advance = before is not None and before.status is Status.ALIVE and now < self._advance.arrive_until
        if is_arrival or (after.status is Status.ALIVE and not is_in_advance):
            self._on_arrival(now)
        # the arriving member has delivered its own claim
        is_met = is_arrival and peer == sender and after.status is Status.ALIVE
        # the only receiver would be the seed itself
        if not (is_met and self._state.is_joining and self._membership.live_count == 1):
            self._spread(after, now)
        self._gossiper.queue.waiting_for(sender).pop(peer, None)
        is_neighbour = self._state.neighbours is not None and peer in self._state.neighbours
        if after.status not in LIVE:
            self.death_count += after.status is Status.DEAD
            self._exchange.forget(peer)
            if now < self._mass_failure.active_until + _SETTLED_INTERVALS * self._settings.probe_interval_s:
                # A mass failure has broken links, so some claims may be lost. Compare lists once it has ended.
                self._exchange.due_at = now + 2 * _SETTLED_INTERVALS * self._settings.probe_interval_s
            self._prober.unwatch(peer)
            if is_neighbour:
                self._gossiper.queue.set_neighbours(self._prober.watched)
            return
        if self._membership.live_count == 1 and (before is None or before.status not in LIVE):
            self._exchange.schedule(now)
        if before is not None and after.generation > before.generation:
            self._exchange.forget(peer)
        if is_neighbour or self._state.neighbours is None:
            self._prober.watch(peer, now)
        if is_neighbour:
            self._gossiper.queue.set_neighbours(self._prober.watched)
        # the same process is still live after an accusation
        if before is not None and before.status is not Status.ALIVE and before.generation == after.generation:
            if not before.reason.startswith(CUT_OFF):  # such a member was unreachable, and not slow
                self._prober.on_refuted(peer)
            self._doubted_until[peer] = now + _DOUBTED_INTERVALS * self._settings.probe_interval_s
        if after.status is Status.SUSPECT:
            self.suspicion_count += 1
            if not self._suspicions:
                self.remind_at = self.next_reminder_at(now)
            self._suspicions.put(peer, Suspicion(after.by, self._membership.live_count + 1, self._settings, now))
        elif is_met and not (
            self._state.is_joining and now < self._join_storm.announced_until
        ):  # the seed has promised a list
            # Two parts of the cluster may be meeting here for the first time, or again.
            self._state.out += self._exchange.push(peer, now=now, reply=True)

    def _on_arrival(self, now: float) -> None:
        self._join_storm.on_arrival(now)
        if self._state.has_preview:  # a push-pull with another joiner would end the wait too early
            self._exchange.due_at = now + PREVIEW_S_MAX
        elif self._join_storm.is_active(
            self._membership.live_count, now
        ):  # a member without neighbours may have missed a batch
            settled_at = now + _SETTLED_INTERVALS * self._settings.probe_interval_s
            self._exchange.due_at = min(self._exchange.due_at, settled_at)

    def _note_cut(self, before: MemberClaim | None, claim: MemberClaim, now: float) -> None:
        """Process what an accepted claim reveals about a cut."""
        if claim.status is Status.SUSPECT:
            self._advance.on_suspicion(self._membership.live_count + 1)
        if claim.status is Status.ALIVE:
            self._cuts.on_alive(claim.subject)
        elif claim.reason.endswith(SWEEPING):
            self._cuts.on_announced(now)
        elif claim.reason.startswith(CUT_OFF):
            if not self._mass_failure.is_late(now):
                self._awareness.on_cut()
            if claim.status is Status.DEAD and before is not None and before.status in LIVE:
                self._advance.on_verdict(self._membership.live_count + 1, now)

    def _spread(self, claim: MemberClaim, now: float) -> None:
        if (self.is_broadcast and claim is not self._membership.me) or self._mass_failure.is_moot(claim, now):
            self._gossiper.queue.forget(claim.subject)  # the queued claims about this member are outdated
        else:
            self._gossiper.spread(claim, now)

    def next_reminder_at(self, now: float) -> float:
        """Return a random time, two or three probe intervals from now."""
        return now + self._settings.probe_interval_s * self._rng.uniform(2.0, 3.0)


def _is_incarnation_jump(claim: MemberClaim, held: MemberClaim | None) -> bool:
    """Return whether a claim raises the incarnation so far that a few more would leave its subject unable to refute."""
    generation, counter = claim.incarnation
    if held is None:  # it may have refuted many false claims before this node learned of it
        return counter > COUNTER_FIRST_MAX
    return counter - (held.incarnation[1] if held.generation == generation else 0) > COUNTER_JUMP_MAX
