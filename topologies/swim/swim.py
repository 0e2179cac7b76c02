"""The SWIM protocol core: one node's view of which members are alive.

The problem: each of n nodes must know which others are alive, without a central monitor, at a cost per node that does
not grow with n. In SWIM (Das, Gupta, Motivala, DSN 2002), each node probes one member per interval, directly and then
through helpers (`fdn.topologies.swim.probe`). A member that does not reply gets time to refute
(`fdn.topologies.swim.suspicion_timers`). Updates are piggybacked on the probes (`fdn.topologies.swim.dissemination`).

An update is a *claim*: a member's status and incarnation. `fdn.topologies.swim.member_table` defines their precedence.
An *accusation* is a SUSPECT or DEAD claim, and a *verdict* is a DEAD claim.

From Lifeguard (Dadgar, Phillips, Currey, 2017): independent confirmations shorten a suspicion, each message to a
suspect carries the suspicion, and a node that gets no replies slows its own probes (`fdn.topologies.swim.awareness`).
From memberlist: dedicated gossip rounds while claims are queued, and push-pull.

Where we depart, and why:

- Connections are evidence. When a connection ends, its peer is probed at once. A refused redial proves that the
  member's listener is gone, so the suspect has one probe interval to refute instead of several.
- DEAD is not final. A node that gets a message from a member that it believes dead replies with the verdict, and the
  member refutes. Thus a stopped process comes back, and a partition heals once a node has dialled
  (`fdn.topologies.partition_healer`).
- A verdict that arrives by push-pull only makes a live member suspect. After a partition each side believes the whole
  other side dead, and one exchange would otherwise kill every member again. A verdict by a recently accused author is
  treated alike: that author may have been isolated, and its old messages arrive when it returns.
- A node that still suspects a member reminds it every two or three intervals; a live member replies with its
  refutation. Any node that receives an already refuted suspicion replies with the refutation too. Gossip misses a few
  nodes, which would otherwise declare the member dead. One reminder is not enough, because the network may be
  partitioned just then.
- Under a partial overlay (`Neighbours`), only neighbours are probed regularly. The helpers are the target's other
  neighbours, which it names in its Acks. Claims are flooded along the links (`fdn.topologies.swim.flood`), and still
  reach every member. A lost link's peer is probed even if it has stopped being a neighbour, and so is an occasional
  non-neighbour (`fdn.topologies.swim.non_neighbour_probes`). In a large cluster two neighbours take turns to probe each
  other, and mass failures have their own rules (`fdn.topologies.swim.mass_failure`).
- When many hosts stop acknowledging packets together, one member probes all members at once, and reports the silent
  ones. The members of each side then refute the other side's verdicts in advance (`fdn.topologies.swim.cut_detector`).
- A stall of this node (a stopped process, a paused host) counts against no peer: all timers that would accuse a peer
  are delayed by as much. After more than a probe interval, the probes restart. The peers have closed the links that
  carried them, and would otherwise be accused of not replying.
- During a join storm (`fdn.topologies.swim.join_storm`), silence proves little, so probes and suspicions last longer. A
  member that many joiners dial admits them in batches. A joiner does not gossip its first member list, which the other
  members already know. Timeouts are also extended on a `CpuStarved` machine, where a storm shows before any joiner has
  dialled.

The driver's duties, in order:

1. Build the core with this node's own claim: ALIVE, incarnation (boot generation, 0), all endpoints known.
2. For each input call `handle(input, now)`, and carry out the effects in their order. `MemberChanged` comes before the
   `Send`s that it causes, so that the overlay can open a link first. `Send` never waits and may fail.
3. If claims are also broadcast, feed them as `ClaimsBroadcast`; gossip then only repairs what a broadcast missed. The
   origin of a claim (`by`) broadcasts it.
4. Feed `PeerMet` for each accepted HELLO and WELCOME of a member (not of a client). Feed `LinkEvidence` when a link to
   a member ends, or its redial is refused or times out. Leave out links to a member's former addresses.
5. After `Refuted`, use the new incarnation in handshakes.
6. Open a connection for a `Send` to a non-neighbour (dead, or just met). Otherwise that peer never learns that it must
   refute. If the driver stops trusting a dead peer's connection, it must close it or notify the peer. A resumed process
   would otherwise write to that connection for ever.
7. Call `handle(Tick(), now)` when `next_deadline()` has come; query the deadline again after every input. A driver that
   runs late feeds `RanLate`, and then the messages that arrived meanwhile, before the `Tick`.
8. On `JoinersAdmitted`, send the joiners' claims to the other members, in a `Gossip` with `is_told`.
9. To leave: feed `LeaveCluster`, carry out its effects, let the links flush, and stop.
"""

import math
import random
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, assert_never

import msgspec

from fdn.topologies.cluster_sizes import HUGE_MEMBERS
from fdn.topologies.identity import NodeId
from fdn.topologies.swim.claim_history import ClaimHistoryEntry
from fdn.topologies.swim.claim_processor import REASON_CHARS_MAX, ClaimProcessor
from fdn.topologies.swim.cut_detector import CUT_OFF, SWEEPING, CutFound
from fdn.topologies.swim.interface import (
    ClaimsBroadcast,
    CpuStarved,
    Effect,
    EvidenceKind,
    Input,
    JoinersAdmitted,
    JoinersPreviewed,
    LeaveCluster,
    LinkEvidence,
    MemberChanged,
    Neighbours,
    PeerMet,
    RanLate,
    Received,
    Send,
    Tick,
)
from fdn.topologies.swim.join_storm import BATCHING_MEMBERS_MIN
from fdn.topologies.swim.mass_failure import REFUSED
from fdn.topologies.swim.messages import (
    CLAIMS_MAX,
    NEIGHBOURS_MAX,
    Ack,
    Compare,
    Gossip,
    MemberClaim,
    Message,
    Nack,
    Ping,
    PingReq,
    PushPull,
    Status,
    validation_error,
)
from fdn.topologies.swim.probe import PingPeer, ProbeEvent, ProbeFailed, SendNack, SendPingReqs
from fdn.topologies.swim.settings import SwimSettings
from fdn.topologies.swim.swim_state import LIVE, SwimState

if TYPE_CHECKING:
    from fdn.topologies.stats import SwimStats

__all__ = ("Swim",)

_LONG_STALL_INTERVALS = 3.0  # after a stall this long, another member's probe of this node has failed
# the announcement of a join storm
_BUSY = Gossip((), is_busy=True)
_STARVED_TURNS_SKIPPED = 3
_SWEEP_MEMBERS_MIN = 3  # other members; with fewer, no cut has two members on each side
_RECOVERY_INTERVALS = 1.5  # without a report of starvation; the driver checks the load at least once per interval


class Swim:
    """One node's membership core. It handles inputs and timers, and passes each claim to its `ClaimProcessor`.

    Args:
        me: This node's claim about itself: ALIVE, with all the endpoints that other members need.
        rng: Seeded by the driver; the only source of randomness.
        is_overloaded: Returns whether the machine is short of processor time right now. It is called after a stall,
            which overload would explain, when joiners are admitted, and for a sweep soon after starvation.
        is_host_silent: Returns whether TCP gets no response from a member's host just now. It must be False for a
            process that is merely stopped or slow. Without it, a cut is detected one member at a time.
        is_busy: Returns whether the machine has no free processor right now. It is called for each waiting joiner.
    """

    def __init__(
        self,
        me: MemberClaim,
        settings: SwimSettings,
        rng: random.Random,
        is_overloaded: Callable[[], bool] = bool,
        is_host_silent: Callable[[NodeId], bool] = lambda peer: False,
        is_busy: Callable[[], bool] = bool,
    ) -> None:
        # the default, `bool`, returns False
        self._is_overloaded = is_overloaded
        self._is_busy = is_busy
        self._settings = settings
        self._rng = rng
        self._state = state = SwimState(me, settings, rng, is_host_silent)
        self._claims = ClaimProcessor(state, settings, rng)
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
        self._admission = state.join_storm.admission
        self._last_now: float | None = None
        # the cache of `next_deadline`, valid while `_due_is_known`
        self._due: float | None = None
        self._due_is_known = False
        self._pause_count = 0

    @property
    def me(self) -> MemberClaim:
        """This node's claim about itself."""
        return self._membership.me

    @property
    def is_joining(self) -> bool:
        """Set by the driver while this node waits for its first member list; the seed may be busy."""
        return self._state.is_joining

    @is_joining.setter
    def is_joining(self, is_joining: bool) -> None:
        self._state.is_joining = is_joining

    @property
    def live_count(self) -> int:
        """The number of alive and suspect members."""
        return self._membership.live_count

    def members(self, now: float | None = None) -> Mapping[NodeId, MemberClaim]:
        """Return all claims, including this node's, as a new map. Ages count up to `now`, or up to the last input."""
        return {claim.subject: claim for claim in self._membership.claims(now or self._last_now or 0.0)}

    def claim_about(self, peer: NodeId) -> MemberClaim | None:
        """Return the claim about another member, or None."""
        return self._membership.get(peer)

    def rtt_s(self, peer: NodeId) -> float | None:
        """Return the smoothed round trip of direct probes in seconds; None before the first."""
        return self._prober.rtt_s(peer)

    def steady_rtt_s(self, peer: NodeId) -> float:
        """Return the shortest of the latest round trips to a peer; 0 while there are too few."""
        return self._prober.steady_rtt_s(peer)

    def is_probing(self, peer: NodeId) -> bool:
        """Return whether a probe of the peer waits for its Ack."""
        return self._prober.is_probing(peer)

    def least_rtt_s(self, peer: NodeId) -> float | None:
        """Return the shortest round trip of direct probes in seconds; None before the first."""
        return self._prober.least_rtt_s(peer)

    def is_join_storm(self, now: float) -> bool:
        """Return whether a join storm is in progress.

        The signs are joiners that wait at a seed, or, in a large cluster, many recent arrivals or CPU starvation.
        """
        return self._join_storm.is_active(self._membership.live_count, now)

    def is_starved(self, now: float) -> bool:
        """Return whether this machine has been short of processor time recently."""
        return self._join_storm.is_starved(now)

    def is_cluster_slow(self, now: float) -> bool:
        """Return whether all peers may be slow, so that timeouts are extended.

        That is so while this node is joining, its machine is starved, or a join storm is in progress.
        """
        return self._state.is_joining or self.is_starved(now) or self.is_join_storm(now)

    @property
    def waiting(self) -> Mapping[NodeId, MemberClaim]:
        """The joiners that wait for their batch."""
        return self._admission.claims

    def claim_history(self, peer: NodeId) -> tuple[ClaimHistoryEntry, ...]:
        """Return the claims behind a member's status: accusations, confirmations and refutations."""
        return self._history.about(peer)

    def stats(self) -> "SwimStats":
        from fdn.topologies.stats import SwimStats

        return SwimStats(
            members=self._membership.live_count,
            suspects=len(self._suspicions),
            remembered=self._membership.tombstone_count,
            probes=self._prober.probes_count,
            probes_failed=self._prober.failed_count,
            indirect_probes=self._prober.indirect_count,
            suspicions=self._claims.suspicion_count,
            deaths=self._claims.death_count,
            refutations=self._claims.refutation_count,
            claims_ignored=self._claims.ignored_count + self._membership.refused_count,
            health_score=self._awareness.score,
            acks_unexpected=self._prober.unexpected_count,
            pauses=self._pause_count,
        )

    def handle(self, input: Input, now: float) -> list[Effect]:
        """Process one input.

        Args:
            now: Monotonic seconds.

        Returns:
            The effects, in the order in which to carry them out.
        """
        if isinstance(input, RanLate):  # first, so that the probes that restart after a stall use the new score
            self._awareness.on_lag(input.lag_s / self._settings.ack_timeout_s)
            self._mass_failure.late_at = now
        elif isinstance(input, CpuStarved):
            self._admission.starved_at = now
        self._compensate_for_stall(now)
        match input:
            case Tick():
                self._on_tick(now)
            case Received(sender, message):
                self._on_received(sender, message, now)
            case PeerMet(claim, is_newcomer):
                if claim.subject not in self.waiting and not (is_newcomer and self._defer_joiner(claim, now)):
                    self._on_met(claim, now)
            case LinkEvidence():
                self._on_evidence(input, now)
            case Neighbours(peers):
                self._on_neighbours(peers, now)
            case LeaveCluster(reason):
                self._on_leave(reason)
            case ClaimsBroadcast(claims):
                self._claims.on_broadcast(claims, now)
            case RanLate() | CpuStarved():
                pass
            case _:
                assert_never(input)
        self._due_is_known = False
        out, self._state.out = self._state.out, []
        return out

    def next_deadline(self) -> float | None:
        """Return when the next `Tick` is due, which may be in the past; None if no timer is running."""
        if not self._due_is_known:  # cached: the driver calls this after every input, and `handle` before the next
            self._due_is_known = True
            self._due = self._find_deadline()
        return self._due

    def _find_deadline(self) -> float | None:
        due = self._membership.next_deadline()
        if due is None:
            due = math.inf
        is_alone = not self._membership.live_count
        if self._gossiper.queue and not is_alone:
            due = min(due, self._gossiper.due_at)
        if not self._state.has_left:
            if not is_alone:
                due = min(due, self._exchange.due_at)
            verdict_at = self._suspicions.next_deadline()
            if verdict_at != math.inf:
                due = min(due, verdict_at, self._claims.remind_at)
            probe_at = self._prober.next_deadline()
            due = min(
                due, self._non_neighbours.due_at, self._cuts.next_deadline(), due if probe_at is None else probe_at
            )
            due = min(due, self._admission.due_at, self._join_storm.announce_at if self.waiting else due)
            due = min(due, self._advance.due_at)
        return None if due == math.inf else due

    # -- inputs

    def _compensate_for_stall(self, now: float) -> None:
        """Detect a stall of this node from a missed deadline, and keep it from counting against any peer."""
        due, last_now = self.next_deadline(), self._last_now
        self._last_now = now
        if due is None or last_now is None:
            return
        lag_s = now - max(due, last_now)
        if lag_s <= self._settings.ack_timeout_s:
            return
        self._pause_count += 1
        # the stall has kept the driver from its second check of the load
        if self.is_starved(last_now) or self._is_overloaded():
            self._admission.starved_at = now
        self._suspicions.postpone(lag_s)
        self._cuts.pause(now)
        if lag_s <= self._settings.probe_interval_s:
            self._prober.postpone(lag_s)
        elif not self._state.has_left:
            self._carry_out(self._prober.restart_probes(now), now)
            if lag_s > _LONG_STALL_INTERVALS * self._settings.probe_interval_s:
                self._claims.refute_after_stall(lag_s, now)

    def _on_tick(self, now: float) -> None:
        for change in self._membership.forget_due(now):
            self._claims.on_changed(change, now, self.me.subject)
        if not self._state.has_left:
            if now >= self._admission.due_at:
                self._admit(now)
            if self.waiting and now >= self._join_storm.announce_at:
                self._announce_join_storm(now)
            if self.is_cluster_slow(now):
                interval_s = self._settings.probe_interval_s
                latest_s = self._settings.crowd_intervals_max * interval_s
                self._prober.extend(now, latest_s, is_exempt=lambda peer: self._may_sweep(peer, now))
                self._suspicions.extend(now, interval_s, latest_s)
                if self._has_arrivals(now):  # they may be refutations, which come over a bridge between the sides
                    self._cuts.cancel()
                elif now >= self._cuts.next_deadline() and self._is_starved_now(now):
                    self._cuts.pause(now)
            self._carry_out(self._cuts.tick(now), now)
            if now >= self._advance.due_at and self._advance.take(self._membership.live_count + 1):
                self._claims.refute_in_advance(now)
            if self._state.has_preview or (
                self._state.is_joining and (self.is_starved(now) or now < self._join_storm.announced_until)
            ):
                self._prober.skip_turn(now)  # hundreds of joiners would probe one seed
            self._prober.share(self._state.neighbours is not None and self._prober.is_large, now)
            probes = self._prober.probes_count
            self._carry_out(self._prober.tick(now), now)
            # on a starved machine silence proves little, so probe less often
            if self._prober.probes_count > probes and self.is_starved(now):
                self._prober.skip_turn(now + _STARVED_TURNS_SKIPPED * self._settings.probe_interval_s)
            is_join_storm = self._state.has_preview or self.is_join_storm(now)
            successor = self._non_neighbours.take_successor(is_mass_failure=now < self._mass_failure.active_until)
            for peer in filter(None, (successor, self._non_neighbours.take_random(now, is_join_storm=is_join_storm))):
                self._carry_out(self._prober.probe_now(peer, now), now)
            if self._suspicions and now >= self._claims.remind_at:
                self._remind(now)
            if self._suspicions.next_deadline() <= now:
                for peer in self._suspicions.overdue(now):
                    self._claims.declare_dead(peer, now)
            if self._membership.live_count and now >= self._exchange.due_at:
                linked = self._linked()
                if linked:
                    self._state.out.append(self._exchange.compare(self._rng.choice(linked)))
                self._exchange.schedule(now)
        if self._gossiper.queue and now >= self._gossiper.due_at:
            self._state.out += self._gossiper.gossip(self._linked(), now)

    def _on_received(self, sender: NodeId, message: Message, now: float) -> None:
        if sender == self.me.subject:
            self._claims.ignored_count += len(message.claims)
            return
        if sender in self.waiting and not self._state.is_live(sender):
            self._on_waiting(sender, message)
            return
        self._suspicions.on_any_message(sender)
        self._cuts.on_alive(sender)
        # compared below, to learn whether this message has made this node refute
        refutations = self._claims.refutation_count
        subjects = {claim.subject: claim for claim in message.claims[:CLAIMS_MAX]}
        missed_refutation = self.me.subject in subjects and self._accuses_old_incarnation(message)
        self._claims.is_broadcast = self._is_known_to_all(message)
        is_behind = self._claims.apply_claims(message, subjects, sender, now)
        self._claims.is_broadcast = False
        match message:
            case Ping(seq):
                self._prober.on_ping(sender, now)
                self._send(sender, self._ack(seq, sender))
            case PingReq(seq, target):
                self._on_ping_req(sender, seq, target, now)
            case Ack(seq) if self._cuts.owns(seq):
                self._cuts.on_ack(sender, seq)
            case Ack(seq, _, neighbours):
                if neighbours:
                    self._prober.on_neighbours(sender, tuple(filter(self._state.is_live, neighbours[:NEIGHBOURS_MAX])))
                relay = self._prober.on_ack(sender, seq, now)
                if relay is not None:
                    self._send(relay.requester, Ack(relay.seq, self._claims_for(relay.requester)))
            case Nack(seq):
                if not self._cuts.owns(seq):
                    self._prober.on_nack(sender, seq)
            case Gossip():
                if message.is_busy and self._state.is_live(sender):
                    self._join_storm.on_announced(now)
            case PushPull():
                if self._state.is_joining:  # the seed is alive, and has more urgent work than this node's probe
                    self._prober.cancel(sender)
                # `reply=True` requests the peer's list in return, so the answer to a request must not set it
                if message.reply:
                    self._reply_to_push_pull(sender, now, reply=False)
            case Compare(summary):
                if summary != self._membership.summary():
                    self._reply_to_push_pull(sender, now, reply=True)
            case _:
                assert_never(message)
        self._prober.on_any_message(sender, now)
        held = self._membership.get(sender)
        # A member that has really left announces that itself, and no longer listens. Otherwise the claim was false.
        accused = (
            held is not None
            and held.status in (Status.DEAD, Status.LEFT)
            and not any(claim.subject == sender and claim.status is Status.LEFT for claim in message.claims)
        )
        if (accused or refutations != self._claims.refutation_count) and not isinstance(message, Ping):
            # after a Ping, the Ack has already carried these claims
            self._send(sender, Gossip(self._claims_for(sender)))
        if missed_refutation:
            self._send(sender, Gossip((self.me,)))
        # send the refutations that the sender has missed
        if is_behind and not isinstance(message, PushPull):
            refuted = self._gossiper.corrections(message.claims, sender)
            if refuted:
                self._send(sender, Gossip(refuted))

    def _is_known_to_all(self, message: Message) -> bool:
        """Return whether all members get a message's claims anyway, so that this node need not gossip them."""
        if isinstance(message, PushPull):
            return (
                self._state.is_joining
                and self._settings.crowd_intervals_max > 0
                and len(message.claims) > BATCHING_MEMBERS_MIN
            )
        return isinstance(message, Gossip) and message.is_told

    def _accuses_old_incarnation(self, message: Message) -> bool:
        """Return whether a message accuses an earlier incarnation of this node: its sender missed the refutation.

        Gossip may have stopped carrying the refutation, and an ordinary reply does not refute. The sender would declare
        this node dead, and only a push-pull would correct it.
        """
        me = self.me
        return not self._state.has_left and any(
            claim.subject == me.subject
            and claim.status in (Status.SUSPECT, Status.DEAD)
            and claim.incarnation < me.incarnation
            for claim in message.claims[:CLAIMS_MAX]
        )

    def _on_ping_req(self, sender: NodeId, seq: int, target: NodeId, now: float) -> None:
        if target == self.me.subject:
            self._send(sender, self._ack(seq, sender))
            return
        if self._state.has_left or not self._state.is_live(target):
            return
        # A sweep's helper may be the only member that reaches both sides, and it gets few requests.
        if self._state.neighbours is None or target in self._state.neighbours or self._cuts.is_announced(now):
            self._carry_out(self._prober.on_ping_req(sender, seq, target, now), now)
        else:  # not a neighbour: if many members fell silent, each helper would have to open a link
            self._send(sender, Nack(seq, self._claims_for(sender)))

    def _defer_joiner(self, claim: MemberClaim, now: float) -> bool:
        """Add a joiner to the waiting batch if it must wait, and return whether it was added."""
        held = self._membership.get(claim.subject)
        if (
            self._state.has_left
            or validation_error(claim, held)
            # only a new or restarted process waits
            or (held is not None and held.generation >= claim.generation)
        ):
            return False
        if not self._admission.defer(claim, now, is_large=self._membership.live_count >= BATCHING_MEMBERS_MIN):
            return False
        self._admission.busy_count += self._is_busy()
        if now < self._join_storm.announce_at:  # otherwise the next tick announces the storm to all joiners
            self._send(claim.subject, _BUSY)
        return True

    def _on_waiting(self, joiner: NodeId, message: Message) -> None:
        """Process a message from a joiner that waits for its batch.

        Only a departure or a request for the list counts.
        """
        if any(claim.subject == joiner and claim.status is Status.LEFT for claim in message.claims):
            self._admission.forget(joiner)
        elif isinstance(message, PushPull | Compare):
            self._admission.on_ready(joiner)

    def _on_met(self, claim: MemberClaim, now: float) -> None:
        self._claims.apply(claim, claim.subject, now)
        held = self._membership.get(claim.subject)
        if held is None:
            return
        # The peer does not know of the claim against it, or of its higher incarnation. Send the claim, so that it
        # refutes.
        if held.status is not Status.ALIVE or held.incarnation > claim.incarnation:
            self._send(claim.subject, Gossip((self._membership.with_age(held, now),)))

    def _on_evidence(self, evidence: LinkEvidence, now: float) -> None:
        peer = evidence.peer
        held = self._membership.get(peer)
        if self._state.has_left or held is None or held.status not in LIVE:
            return
        match evidence.kind:
            case EvidenceKind.UNREACHABLE if not self.is_cluster_slow(now):
                self._carry_out(self._prober.direct_failed(peer, now), now)
            case EvidenceKind.CLOSED | EvidenceKind.UNREACHABLE:
                self._exchange.forget(peer)
                self._carry_out(self._prober.on_link_lost(peer, now), now)
            case EvidenceKind.REFUSED:
                detail = "" if evidence.detail.lower() in ("", REFUSED) else f": {evidence.detail}"
                self._prober.on_refused(peer)
                self._claims.suspect(peer, REFUSED + detail, now)
                self._suspicions.cap_deadline(peer, now + self._settings.probe_interval_s)
            case _:
                assert_never(evidence.kind)

    def _on_neighbours(self, peers: frozenset[NodeId] | None, now: float) -> None:
        if self._state.neighbours is not None and peers is not None and self.is_starved(now):
            self._cuts.on_neighbours_lost(self._state.neighbours - peers, now)
        self._state.neighbours = peers
        if peers is None:
            self._prober.share(False, now)
        self._non_neighbours.on_neighbours(peers, now)
        self._gossiper.on_overlay(is_partial=peers is not None)
        if peers is None:
            live = self._membership.live()
        else:
            # only the members that have become neighbours, or have stopped being neighbours
            live = sorted(filter(self._state.is_live, peers.symmetric_difference(self._prober.watched)))
        self._prober.remove_from_rotation(*(peer for peer in live if peers is not None and peer not in peers))
        for peer in live:
            if peers is None or peer in peers:
                self._prober.watch(peer, now)
                self._send_proven_deaths(peer, now)
            elif self.is_cluster_slow(now):  # its Ack would need two new connections, and a seed has hundreds of peers
                self._prober.cancel_if_direct(peer)
        if peers is not None:
            self._gossiper.queue.set_neighbours(self._prober.watched)

    def _remind(self, now: float) -> None:
        """Repeat each suspicion to its suspect, which replies with its refutation if it is alive.

        Suspicions of non-neighbours go to a random neighbour instead, or the suspect would get a message from every
        node. By then gossip has spread any refutation. A node that gossip missed would otherwise wait for a push-pull.
        """
        self._claims.remind_at = self._claims.next_reminder_at(now)
        non_neighbours = []
        for peer in self._suspicions.older_than(self._settings.probe_interval_s, now):
            if self._state.neighbours is None or peer in self._state.neighbours:
                claims = self._claims_for(peer)
                if claims:
                    self._send(peer, Gossip(claims))
            else:
                non_neighbours.append(peer)
        linked = self._linked()
        if not non_neighbours or not linked:
            return
        neighbour = self._rng.choice(linked)
        if len(non_neighbours) > self._settings.claims_per_message_max:
            self._state.out.append(self._exchange.compare(neighbour))
            self._exchange.due_at = max(self._exchange.due_at, self._claims.remind_at)
        else:
            held = (self._membership.get(peer) for peer in non_neighbours)
            self._send(neighbour, Gossip(tuple(claim for claim in held if claim is not None)))

    def _admit(self, now: float) -> None:
        """Advance the waiting batch: send the next previews, wait while they are processed, or admit the joiners."""
        admission, size = self._admission, self._settings.push_pull_claims_max
        is_overloaded = self._is_overloaded()
        if readers := admission.preview(now, is_overloaded=is_overloaded):
            claims = tuple(filter(None, map(admission.claims.get, admission.previewed)))
            parts = [Gossip(claims[at : at + size], is_told=True) for at in range(0, len(claims), size)]
            self._state.out.append(JoinersPreviewed(admission.previewed, readers))
            self._state.out += [Send(peer, part) for part in parts for peer in readers]
            return
        if (has_preview := bool(admission.previewed)) and admission.is_reading(now, is_overloaded=is_overloaded):
            return
        # set the effects so far aside: of the joiners' effects only the changes are kept, inside `JoinersAdmitted`
        batch, earlier, self._state.out = admission.take_batch(now), self._state.out, []
        # after a preview the joiners have their batch's claims, so their list is built before those are applied
        rest = self._exchange.push(*(it.subject for it in batch), now=now, reply=False) if has_preview else None
        self._claims.is_broadcast = True
        for claim in batch:
            self._claims.apply(claim, self.me.subject, now)
        self._claims.is_broadcast = False
        changes, self._state.out = tuple(it for it in self._state.out if isinstance(it, MemberChanged)), earlier
        if joiners := tuple(claim.subject for claim in batch if self._state.is_live(claim.subject)):
            self._state.out.append(JoinersAdmitted(joiners, changes))
            self._state.out += rest or self._exchange.push(*joiners, now=now, reply=False)

    def _on_leave(self, reason: str) -> None:
        if self._state.has_left:
            return
        self._membership.leave(reason[:REASON_CHARS_MAX])
        self._gossiper.queue.put(self.me)
        for peer in self._linked():
            self._send(peer, Gossip((self.me,)))

    def _announce_join_storm(self, now: float) -> None:
        """Announce a join storm to the waiting joiners and the linked members, so that they extend their timeouts.

        The members need the announcement because they learn of the joiners only when the batch is admitted.
        """
        self._join_storm.on_announcing(now)
        self._state.out += [Send(peer, _BUSY) for peer in dict.fromkeys((*self._linked(), *self.waiting))]

    # -- cuts

    def _on_probe_failed(self, failure: ProbeFailed, now: float) -> None:
        """Suspect the probed member. If it is the first sign of a cut, start a sweep."""
        peer = failure.peer
        through = f", nor through {_others(len(failure.helpers))}" if failure.helpers else ""
        reason = f"no answer in {failure.waited_s:.2f} s{through}"
        if not self._may_sweep(peer, now):
            self._claims.suspect(peer, reason, now)
            return
        self._claims.suspect(peer, reason + SWEEPING, now)
        seqs = {member: self._prober.next_seq() for member in self._membership.live()}
        self._cuts.start(seqs, now)
        announcement = (self._membership.table[peer],)
        self._state.out += [Send(member, Ping(seq, announcement)) for member, seq in seqs.items()]

    def _may_sweep(self, peer: NodeId, now: float) -> bool:
        """Return whether this peer's failed probe starts a sweep. In a huge cluster, it would dial too many members."""
        return (
            self._membership.table[peer].status is Status.ALIVE
            and (
                self._state.neighbours is None or peer in self._state.neighbours or self._cuts.was_neighbour(peer, now)
            )
            and _SWEEP_MEMBERS_MIN <= self._membership.live_count <= HUGE_MEMBERS
            and not (self._has_arrivals(now) or self._is_starved_now(now))
            and self._cuts.is_sweep_due(peer, now)
        )

    def _has_arrivals(self, now: float) -> bool:
        """Return whether the cluster is slow because this node or many members are joining."""
        return self._state.is_joining or self._join_storm.has_arrivals(self._membership.live_count, now)

    def _is_starved_now(self, now: float) -> bool:
        """Like `is_starved`, but False as soon as the machine has recovered.

        Slow members need longer to catch up, but their hosts respond at once. So a sweep need not wait for them.
        """
        recovered_at = self._admission.starved_at + _RECOVERY_INTERVALS * self._settings.probe_interval_s
        return self.is_starved(now) and (now < recovered_at or self._is_overloaded())

    def _on_cut_found(self, cut: CutFound, now: float) -> None:
        """Accuse the members behind a cut, and notify all other members directly.

        The accusations are not gossiped. The cut may have split this side of the overlay, and queued verdicts would
        reach the other side when the cut ends.
        """
        reason = f"{CUT_OFF} together with {_others(len(cut.silent) - 1)}"
        if cut.status is Status.DEAD:
            reason += "; not refuted"
        claims = tuple(
            msgspec.structs.replace(self._membership.table[peer], status=cut.status, by=self.me.subject, reason=reason)
            for peer in filter(self._state.is_live, cut.silent)
        )
        if cut.is_repeat:  # without the members that have refuted meanwhile
            claims = tuple(it for it in map(self._membership.get, cut.silent) if it and it.status is Status.DEAD)
        if claims:
            notice = Gossip(claims, is_told=True)
            self._state.out += [Send(peer, notice) for peer in filter(self._state.is_live, cut.others)]
            self._claims.on_broadcast(claims, now, self.me.subject)

    # -- sending

    def _carry_out(self, events: Iterable[ProbeEvent | CutFound], now: float) -> None:
        for event in events:
            match event:
                case PingPeer(peer, seq):
                    self._send(peer, Ping(seq, self._claims_for(peer)))
                case SendPingReqs(peer, seq, helpers):
                    for helper in helpers:
                        self._send(helper, PingReq(seq, peer, self._claims_for(helper)))
                case SendNack(requester, seq):
                    self._send(requester, Nack(seq, self._claims_for(requester)))
                case ProbeFailed():
                    self._on_probe_failed(event, now)
                case CutFound():
                    self._on_cut_found(event, now)
                case _:
                    assert_never(event)

    def _linked(self) -> list[NodeId]:
        """Return the peers for gossip and push-pull: the live neighbours, or all live members under a full mesh."""
        return self._membership.live() if self._state.neighbours is None else self._prober.watched

    def _ack(self, seq: int, peer: NodeId) -> Ack:
        neighbours = () if self._state.neighbours is None else tuple(sorted(self._state.neighbours)[:NEIGHBOURS_MAX])
        return Ack(seq, self._claims_for(peer), neighbours)

    def _claims_for(self, peer: NodeId) -> tuple[MemberClaim, ...]:
        return self._gossiper.claims_for(peer, self._last_now or 0.0)

    def _reply_to_push_pull(self, peer: NodeId, now: float, *, reply: bool) -> None:
        held = self._membership.get(peer)
        if self._state.has_left or held is None or held.status not in LIVE:
            return
        if peer in self.waiting:
            self._admission.on_ready(peer)
        elif sends := self._exchange.reply_with_list(peer, now, reply=reply):
            self._send_proven_deaths(peer, now)  # a verdict inside a push-pull would only start a suspicion
            self._state.out += sends

    def _send_proven_deaths(self, peer: NodeId, now: float) -> None:
        if self._state.neighbours is not None and (missed := self._mass_failure.recent_proven_deaths(now)):
            self._send(peer, Gossip(missed[-self._settings.push_pull_claims_max :]))

    def _send(self, peer: NodeId, message: Message) -> None:
        self._state.out.append(Send(peer, message))


def _others(count: int) -> str:
    return "1 other" if count == 1 else f"{count} others"
