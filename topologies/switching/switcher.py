"""Switches the overlay of a whole cluster while traffic flows: make before break, with verification and rollback.

The problem: n nodes hold links by one overlay's rules, and must change to another's. If each changed by itself, some
nodes would seek neighbours by rules that the rest do not follow yet, and the cluster would be disconnected. So both
overlays run side by side for a while, and one node leads the change:

1. *Prepare.* The leader floods `PrepareSwitch`. Each node starts the new overlay beside the old one; links that both
   want are shared (`layers`). All traffic still uses the old overlay.
2. *Verify.* A node's new overlay is *ready* when it has neighbours, and all links to them are open. The node then
   reports these neighbours to the leader. When all nodes have reported and their graph is connected, the leader
   decides.
3. *Cut over.* The leader floods `AnnounceDecision`. Each receiver takes its neighbours from the new overlay from then
   on. It keeps the old links briefly, because peers may still send over them.
4. *Roll back.* If a node cannot build the overlay, a reply is late, or the graph is disconnected, the leader decides
   for the old overlay. The new one is discarded, and nothing has changed.

Invariants: a node takes its neighbours from exactly one overlay at any time. It cuts over once the new overlay is ready
locally, or after `timeout_s` at the latest. Decisions are totally ordered, and the greatest wins (`TopologyDecision`),
so all nodes converge whatever the order of arrival. A node sends its latest decision over each link that opens. A node
that was away or joins later thus follows by itself, also make before break.

The leader is the live member with the lowest id. If it dies during a switch, the next lowest takes over the switch that
it has prepared. Two concurrent leaders do no harm, since decisions are ordered. If the cluster runs consensus, the
leader commits the decision there before the cut-over (`CommitSwitch`). A minority side of a network partition thus
keeps its overlay, and decisions are ordered as they were committed.
A cluster that has lost its majority of voters cannot switch. If a commit's reply is lost, consensus names the wrong
overlay until the next switch.

A cluster that has outgrown its first overlay needs no leader: each node that is fed `UpgradeOverlay` derives the same
decision. It leaves the old overlay at once, which would otherwise go on dialling every member that arrives.

The driver's duties are those of every overlay (`fdn.topologies.overlay`), and:

1. Feed `Switch` only to the node that `coordinator` names.
2. Respond to `CommitSwitch` with `SwitchCommitResult`: when consensus has committed it, or at once if there is no
   consensus.
3. `Switched` reports that `neighbours()` comes from another overlay. `SwitchEnded` reports the outcome at the leader.
"""

import collections
import math
from collections.abc import Callable, Collection, Iterable
from typing import TYPE_CHECKING, assert_never

import msgspec

from fdn.topologies.identity import NodeId
from fdn.topologies.overlay import (
    LinkDown,
    LinkUp,
    Overlay,
    OverlayEffect,
    OverlayInput,
    OverlayMessage,
    OverlayReceived,
    OverlaySend,
    Pinned,
)
from fdn.topologies.swim.interface import MemberChanged, Tick
from fdn.topologies.switching.layers import OverlayLayers
from fdn.topologies.switching.messages import (
    NEIGHBOURS_MAX,
    AnnounceDecision,
    DecisionAck,
    Layer,
    LayerEnvelope,
    PrepareSwitch,
    SwitchReady,
    TopologyDecision,
)
from fdn.topologies.switching.settings import SwitchingSettings
from fdn.topologies.switching.shapes import Shape

if TYPE_CHECKING:
    from fdn.topologies.stats import SwitcherStats

__all__ = (
    "CommitSwitch",
    "OverlaySwitcher",
    "Switch",
    "SwitchCommitResult",
    "SwitchEnded",
    "Switched",
    "SwitcherEffect",
    "SwitcherInput",
    "UpgradeOverlay",
)

# in place of a leader, for the first overlay and for an upgrade
_NOBODY = NodeId("")
_NAMED_MAX = 5  # most members named in a reason
# How far a received epoch may be ahead of this node's, so that a forged message cannot exhaust the epochs. The limit is
# high because epochs include consensus revisions, which can grow by tens of thousands a second.
_EPOCH_JUMP_MAX = 2**40
_CONFIRM_ROUNDS = 5  # rounds that repeat a decision to unconfirmed members; later they learn it from peers


class Switch(msgspec.Struct, frozen=True):
    """An input: change the cluster's overlay. Only for the node that `coordinator` names."""

    shape: Shape


class UpgradeOverlay(msgspec.Struct, frozen=True):
    """An input, for any node: replace the first overlay with this one. It has no effect after a switch."""

    shape: Shape
    why: str


class Switched(msgspec.Struct, frozen=True):
    """An effect: `neighbours()` comes from another overlay from now on."""

    before: Layer
    after: Layer
    why: str


class SwitchEnded(msgspec.Struct, frozen=True):
    """An effect, at the leader: the switch has ended, with this decision and outcome."""

    settled: TopologyDecision
    why_not: str  # why the old overlay stayed; empty if the switch succeeded
    late: tuple[NodeId, ...]  # members that have not confirmed; they follow when they learn the decision
    took_s: float


class CommitSwitch(msgspec.Struct, frozen=True):
    """An effect, at the leader: this overlay is ready on all members.

    Commit the cut-over, and feed `SwitchCommitResult`.
    """

    layer: Layer


class SwitchCommitResult(msgspec.Struct, frozen=True):
    """An input: the result of `CommitSwitch`. A non-empty `why_not` rolls the switch back."""

    layer: Layer
    revision: int = 0  # consensus revision of the commit, which rises with each decision; 0 without consensus
    why_not: str = ""


SwitcherInput = OverlayInput | Switch | UpgradeOverlay | SwitchCommitResult
SwitcherEffect = OverlayEffect | OverlaySend | CommitSwitch | Switched | SwitchEnded


class _PendingSwitch(msgspec.Struct):
    """A participant's state of a switch: the overlay that this node is building, and the leader to report to."""

    layer: Layer
    lead: NodeId
    give_up_at: float
    heard: dict[NodeId, int] = msgspec.field(default_factory=dict)  # leader -> its last round received
    why_not: str = ""
    is_told: bool = False  # whether `SwitchReady` has been sent for this round


class _LeaderState(msgspec.Struct):
    """The leader's state of a switch.

    Attributes:
        until: The deadline of the current phase.
        stand: The members that have reported `SwitchReady`, with their neighbours.
        refusal: Why a member cannot build the overlay; empty if none has refused.
        why_not: Why the switch was rolled back; empty otherwise.
        agreed: The members that have confirmed the decision.
    """

    layer: Layer
    began: float
    until: float
    next_round_at: float = -math.inf
    round: int = 0
    stand: dict[NodeId, frozenset[NodeId]] = msgspec.field(default_factory=dict)
    refusal: str = ""
    is_asked: bool = False  # whether `CommitSwitch` has been emitted
    decided: TopologyDecision | None = None
    why_not: str = ""
    agreed: set[NodeId] = msgspec.field(default_factory=set)


class OverlaySwitcher:
    """One node's current overlay, and the protocol that replaces it. An `Overlay` with more inputs and effects.

    A *layer* is one instance of an overlay. On this node it passes through these stages:

    1. Planned (`_plan`): it runs beside the current layer. A rollback, a greater plan or a timeout removes it.
    2. Decided (`_settled.layer`): it waits until it is ready here, or until `_adopt_by`. A node without a plan starts
       it here.
    3. Current (`_current`): it supplies `neighbours()`.
    4. Closing (`_closing`): it is frozen, and its links stay for `drain_s`.

    The leader is a participant too, and also has `_leader_state`. It collects `SwitchReady`, awaits the commit
    (`is_asked`), and then collects `DecisionAck` (`decided`). A refusal or a timeout before the decision rolls the
    switch back.

    Args:
        shape: The initial overlay.
        make: Creates an overlay of a shape; raises ValueError if this node cannot run it.
        joins: Whether this node joins an existing cluster, whose decision then overrides `shape`.
        name: This node's name, for people.
        may_delay_dials: Whether the driver may postpone a dial; see `OverlayLayers`.
    """

    def __init__(
        self,
        me: NodeId,
        shape: Shape,
        make: Callable[[Shape], Overlay],
        settings: SwitchingSettings,
        *,
        joins: bool,
        name: str = "",
        may_delay_dials: bool = False,
    ) -> None:
        self._me = me
        self._name = name or me
        self._make = make
        self._settings = settings
        self._layers = OverlayLayers(may_delay_dials=may_delay_dials)
        # a layer is (epoch, the node that proposed it, shape); epoch 0 marks the first overlay
        self._current = Layer(0, _NOBODY, shape)
        self._layers.add(self._current, make(shape), -math.inf)
        # the greatest known decision; a joiner starts at epoch 0, so that the cluster's decision outranks its own
        self._settled = TopologyDecision(0 if joins else 1, _NOBODY, self._current)
        self._plan: _PendingSwitch | None = None
        self._leader_state: _LeaderState | None = None
        self._settle_round = 0  # the last round in which the decision was received
        self._adopt_by = math.inf  # when to cut over even if the decided overlay is not ready here
        self._adopt_why = ""
        self._closing: dict[Layer, float] = {}  # former overlays, and when their links close
        # messages for an overlay that has not started here yet; `_start` delivers them
        self._early: collections.deque[tuple[Layer, NodeId, OverlayMessage]] = collections.deque(
            maxlen=settings.early_max
        )
        self._out: list[SwitcherEffect] = []
        self._switch_count = self._rolled_back_count = self._ignored_count = 0

    # -- queries

    @property
    def has_grown(self) -> bool:
        """Whether the last decision came from `UpgradeOverlay`."""
        return self._settled.layer.epoch > 0 and self._settled.layer.by == _NOBODY

    @property
    def shape(self) -> Shape:
        """The shape of the current overlay."""
        return Shape(self._current.shape)

    @property
    def settled(self) -> TopologyDecision:
        """The greatest decision that this node knows."""
        return self._settled

    @property
    def planned(self) -> Layer | None:
        """The overlay that is being prepared beside the current one, if any."""
        return None if self._plan is None else self._plan.layer

    @property
    def coordinator(self) -> NodeId:
        """Return the leader of the next switch: the live member with the lowest id."""
        return min(self._me, *self._layers.members) if self._layers.members else self._me

    @property
    def overlay(self) -> Overlay:
        """The current overlay, which supplies `neighbours()`."""
        return self._layers.overlay(self._current)

    def neighbours(self) -> frozenset[NodeId]:
        return self._layers.neighbours(self._current)

    def broadcast_peers(self) -> frozenset[NodeId]:
        """Return the targets of a broadcast: the neighbours in the current, prepared and draining partial overlays.

        A broadcast must cross the cluster even while some nodes have cut over and others have not.
        """
        layers = [self._current, *self._closing]
        if self._plan is not None and self._plan.layer in self._layers:
            layers.append(self._plan.layer)
        partial = [self._layers.neighbours(layer) for layer in layers if Shape(layer.shape).is_partial]
        return frozenset().union(*partial)

    def stats(self) -> "SwitcherStats":
        from fdn.topologies.stats import SwitcherStats

        return SwitcherStats(self._settled.epoch, self._switch_count, self._rolled_back_count, self._ignored_count)

    # -- inputs

    def handle(self, input: SwitcherInput, now: float) -> list[SwitcherEffect]:
        """Process one input, and return the effects.

        Raises:
            ValueError: For `Switch`: a switch is in progress, or the cluster already has that shape.
        """
        match input:
            case OverlayReceived(sender, message):
                self._on_message(sender, message, now)
            case Switch(shape):
                self._on_switch(shape, now)
            case UpgradeOverlay(shape, why):
                settled = self._settled
                if settled.layer.epoch == 0 and self._plan is None:
                    self._apply_decision(
                        TopologyDecision(max(1, settled.epoch), settled.lead, Layer(1, _NOBODY, shape)), why, now
                    )
            case SwitchCommitResult():
                self._on_decided(input, now)
            case MemberChanged():
                self._on_member_changed(input, now)
            case LinkUp(peer):
                self._out += self._layers.handle(input, now)
                if self._layers.is_up(peer):
                    self._send(peer, AnnounceDecision(self._settled))
            case LinkDown() | Pinned() | Tick():
                self._out += self._layers.handle(input, now)
            case _:
                assert_never(input)
        if (
            self._plan is not None
            or self._leader_state is not None
            or self._closing
            or self._current != self._settled.layer
        ):
            self._advance(now)
        out, self._out = self._out, []
        return out

    def next_deadline(self) -> float | None:
        due = min(self._layers.next_deadline(), self._adopt_by, *self._closing.values(), math.inf)
        if self._plan is not None:
            due = min(due, self._plan.give_up_at)
        if self._leader_state is not None:
            due = min(due, self._leader_state.until, self._leader_state.next_round_at)
        return None if due == math.inf else due

    def _on_member_changed(self, change: MemberChanged, now: float) -> None:
        was_live = change.subject in self._layers.members
        self._out += self._layers.handle(change, now)
        if was_live and change.subject not in self._layers.members:
            self._take_over(now)  # only after a departure: a joiner may not know the leader yet
        if self._current != self._settled.layer and self._settled.layer not in self._layers:
            self._adopt("a new member has made it possible", now)  # for example, the first server has joined

    def _on_switch(self, shape: Shape, now: float) -> None:
        if self._plan is not None or self._leader_state is not None:
            raise ValueError(f"a switch to {(self._plan or self._leader_state).layer.shape} is under way")  # type: ignore[union-attr]
        if shape is self.shape:
            raise ValueError(f"the overlay is {shape} already")
        layer = Layer(self._settled.epoch + 1, self._me, shape)
        self._start_leading(layer, now)
        self._prepare(layer, self._me, now)

    def _on_decided(self, result: SwitchCommitResult, now: float) -> None:
        leading = self._leader_state
        if leading is not None and leading.layer == result.layer and leading.is_asked and leading.decided is None:
            self._decide(leading, result.why_not, now, result.revision)

    def _on_message(self, sender: NodeId, message: OverlayMessage, now: float) -> None:
        # each switching message has either a decision (`settled`) or a `layer`, and both have an epoch
        epoch_source = getattr(message, "settled", None) or getattr(message, "layer", None)
        if epoch_source is not None and epoch_source.epoch - self._settled.epoch > _EPOCH_JUMP_MAX:
            self._ignored_count += 1
            return
        match message:
            case LayerEnvelope(layer, inner):
                if layer in self._layers:
                    self._out += self._layers.deliver(layer, sender, inner, now)
                # the sender is ahead: in a later switch, or past the first overlay that this node still runs
                elif layer.epoch > self._settled.epoch or self._settled.layer.epoch == 0 < layer.epoch:
                    self._early.append((layer, sender, inner))
                else:
                    self._ignored_count += 1
            case PrepareSwitch():
                self._on_prepare(sender, message, now)
            case SwitchReady(layer, neighbours, why_not):
                leading = self._leader_state
                if leading is None or leading.layer != layer or leading.decided is not None:
                    self._ignored_count += 1
                elif why_not:
                    leading.refusal = leading.refusal or f"{sender} cannot: {why_not[:200]}"
                else:
                    leading.stand[sender] = frozenset(neighbours[:NEIGHBOURS_MAX])
            case AnnounceDecision():
                self._on_settle(sender, message, now)
            case DecisionAck(settled):
                if self._leader_state is not None and self._leader_state.decided == settled:
                    self._leader_state.agreed.add(sender)
            case _:
                self._ignored_count += 1

    def _on_prepare(self, sender: NodeId, message: PrepareSwitch, now: float) -> None:
        layer, lead = message.layer, message.lead
        if layer.epoch <= self._settled.epoch:
            self._send(lead, AnnounceDecision(self._settled))  # that leader has missed a later decision
            return
        if self._plan is not None and layer < self._plan.layer:
            return  # of two concurrent switches, the greater layer wins
        leading = self._leader_state
        if leading is not None and leading.layer < layer:
            self._stop_leading(leading.why_not if leading.decided else "another switch was begun at the same time", now)
        if self._plan is None or self._plan.layer != layer:
            self._prepare(layer, lead, now)
        plan = self._plan
        if plan is None or message.round <= plan.heard.get(lead, 0):
            return
        plan.heard[lead] = message.round
        plan.lead, plan.is_told = lead, False
        if message.passes_on:
            self._send_to_neighbours(message, but=(sender, lead))

    def _on_settle(self, sender: NodeId, message: AnnounceDecision, now: float) -> None:
        settled, before = message.settled, self._current
        if settled < self._settled:
            # a round above 0 comes from the leader's flood; round 0 is a peer's own announcement
            self._send(settled.lead if message.round else sender, AnnounceDecision(self._settled))
            return
        if settled > self._settled:
            self._apply_decision(settled, "it was decided", now)
            leading = self._leader_state
            # another node believed this leader dead, and took over
            if leading is not None and leading.layer.epoch <= settled.epoch:
                self._stop_leading(
                    "" if settled.layer == leading.layer else "another member has decided otherwise", now
                )
            if not message.round and settled.layer != before:
                unlinked = [
                    peer for peer in sorted(self.neighbours()) if not self._layers.is_up(peer)
                ]  # these peers get the decision when their link opens
                self._send_to_neighbours(AnnounceDecision(settled), but=(sender, *unlinked))
        if message.round > self._settle_round:
            self._settle_round = message.round
            if message.passes_on:
                self._send_to_neighbours(message, but=(sender, settled.lead))
            # already on the decided overlay; otherwise `_cut_over` sends the acknowledgement
            if self._current == before == settled.layer:
                self._send(settled.lead, DecisionAck(settled))

    # -- preparing and cutting over

    def _prepare(self, layer: Layer, lead: NodeId, now: float) -> None:
        """Start building an overlay beside the current one, and abandon any earlier plan."""
        self._give_up_plan(now, "another switch was begun")
        # `lead`, here and in the messages, is the id of the switch's leader
        plan = self._plan = _PendingSwitch(layer, lead, now + 3 * self._settings.timeout_s)
        plan.why_not = self._start(layer, now)

    def _start(self, layer: Layer, now: float) -> str:
        """Start an overlay, and deliver its buffered messages. Return why it cannot start, or "" on success."""
        if layer in self._layers:
            return ""
        if self._closing.pop(layer, None) is not None:
            self._out += self._layers.remove(layer, "it begins anew")
        try:
            overlay = self._make(Shape(layer.shape))
        except ValueError as error:
            return str(error) or f"{layer.shape} is not known here"
        self._out += self._layers.add(layer, overlay, now)
        early = [buffered for buffered in self._early if buffered[0] == layer]
        self._early.clear()
        for _, sender, message in early:
            self._out += self._layers.deliver(layer, sender, message, now)
        return ""

    def _give_up_plan(self, now: float, why: str) -> None:
        plan, self._plan = self._plan, None
        if plan is not None and plan.layer != self._current:
            self._rolled_back_count += 1
            self._out += self._layers.remove(plan.layer, why)

    def _apply_decision(self, settled: TopologyDecision, why: str, now: float) -> None:
        """Apply a decision: cut over at once if its overlay is ready here, and otherwise as soon as it is."""
        self._settled, self._settle_round = settled, 0
        if self._plan is not None and self._plan.layer == settled.layer:
            self._plan = None
        elif self._plan is not None and self._plan.layer.epoch <= settled.epoch:
            self._give_up_plan(now, "the old overlay stays")
        if settled.layer == self._current:
            self._adopt_by = math.inf
            return
        if not self._adopt(why, now):
            self._ignored_count += 1  # this node cannot run that shape, and keeps its overlay

    def _adopt(self, why: str, now: float) -> bool:
        """Start the decided overlay, and cut over if possible. Return False if this node cannot run it."""
        # a non-empty result is the reason for a failure
        if self._start(self._settled.layer, now):
            return False
        # an upgrade cuts over at once
        self._adopt_by, self._adopt_why = now + (0.0 if self.has_grown else self._settings.timeout_s), why
        self._cut_over(why, now)
        return True

    def _cut_over(self, why: str, now: float) -> None:
        """Make the decided overlay the current one, if it is ready or `_adopt_by` has passed."""
        after = self._settled.layer
        if after == self._current or after not in self._layers:
            return
        if not self._layers.is_ready(after) and now < self._adopt_by:
            return
        before, self._current = self._current, after
        self._adopt_by = math.inf
        self._switch_count += 1
        self._layers.freeze(before)
        self._closing[before] = now + self._settings.drain_s
        self._out.append(Switched(before, after, why))
        if self._settled.lead != _NOBODY:
            self._send(self._settled.lead, DecisionAck(self._settled))

    def _advance(self, now: float) -> None:
        """Advance the switch after an input: close drained overlays, cut over, report readiness, and lead."""
        for layer in [layer for layer, close_at in self._closing.items() if close_at <= now]:
            del self._closing[layer]
            self._out += self._layers.remove(layer, f"{layer.shape} is over")
        self._cut_over(self._adopt_why, now)
        plan = self._plan
        if plan is not None and plan.give_up_at <= now:
            self._give_up_plan(now, "the switch has lost its leader")
            # a peer that knows a later decision replies with it
            self._send_to_neighbours(AnnounceDecision(self._settled))
        elif plan is not None and not plan.is_told and (plan.why_not or self._layers.is_ready(plan.layer)):
            plan.is_told = True
            neighbours = () if plan.why_not else tuple(sorted(self._layers.neighbours(plan.layer))[:NEIGHBOURS_MAX])
            self._send(plan.lead, SwitchReady(plan.layer, neighbours, plan.why_not))
        if self._leader_state is not None:
            self._advance_as_leader(self._leader_state, now)

    # -- leading

    def _start_leading(self, layer: Layer, now: float) -> None:
        self._leader_state = _LeaderState(layer, now, now + self._settings.timeout_s)

    def _take_over(self, now: float) -> None:
        """Take over the switch of a dead leader, if this node is the live member with the lowest id."""
        plan = self._plan
        if plan is None or self._leader_state is not None or plan.lead == self._me or plan.lead in self._layers.members:
            return
        if self.coordinator == self._me:
            plan.lead, plan.is_told = self._me, False
            self._start_leading(plan.layer, now)

    def _advance_as_leader(self, leading: _LeaderState, now: float) -> None:
        """Advance the switch as its leader: check the reports, decide, and retransmit in rounds."""
        members = self._layers.members
        if leading.decided is None:
            missing = [node for node in (self._me, *members) if node not in leading.stand]
            # 0 stands for "not known yet"; 1 means that the new overlay is connected
            components = (
                0 if missing else _count_components({node: leading.stand[node] for node in (self._me, *members)})
            )
            if leading.refusal:
                self._decide(leading, leading.refusal, now)
            elif leading.is_asked:
                if now >= leading.until:
                    self._decide(leading, "consensus has not decided it in time", now)
            elif components == 1:
                leading.is_asked = True
                leading.until = now + self._settings.timeout_s
                self._out.append(CommitSwitch(leading.layer))
            elif now >= leading.until:
                late = f"it was not ready in time at {self._names(missing)}"
                self._decide(leading, late if missing else f"it was split into {components} partitions", now)
        if leading.decided is not None and (leading.agreed.issuperset(members) or now >= leading.until):
            self._stop_leading(leading.why_not, now)
            return
        if now >= leading.next_round_at:
            leading.round += 1
            leading.next_round_at = now + self._settings.round_s
            # receivers forward the message, unless the leader is linked to every member
            passes_on = not self.neighbours() >= members.keys()
            if leading.decided is not None:
                replied: Collection[NodeId] = leading.agreed
                message: OverlayMessage = AnnounceDecision(leading.decided, leading.round, passes_on)
            else:
                replied = leading.stand
                message = PrepareSwitch(leading.layer, self._me, leading.round, passes_on)
                if self._plan is not None:
                    self._plan.is_told = False  # this node's own neighbours may have changed
            self._send_to_neighbours(message)
            if leading.round > 1:  # the old overlay may be disconnected
                flooded = self.neighbours() | self.broadcast_peers()
                silent = sorted(members.keys() - flooded - set(replied))
                for peer in silent[: self._settings.direct_max]:
                    self._send(peer, message)

    def _decide(self, leading: _LeaderState, why_not: str, now: float, revision: int = 0) -> None:
        leading.why_not = why_not
        leading.decided = TopologyDecision(
            # the revision orders decisions as consensus has committed them; a rollback decides for the old layer
            leading.layer.epoch + revision,
            self._me,
            self._settled.layer if why_not else leading.layer,
        )
        leading.until = now + _CONFIRM_ROUNDS * self._settings.round_s
        leading.next_round_at = now
        self._apply_decision(leading.decided, "this node led the switch", now)

    def _stop_leading(self, why_not: str, now: float) -> None:
        leading, self._leader_state = self._leader_state, None
        assert leading is not None
        late = tuple(sorted(self._layers.members.keys() - leading.agreed)) if leading.decided is not None else ()
        self._out.append(SwitchEnded(self._settled, why_not, late, now - leading.began))

    def _names(self, nodes: list[NodeId]) -> str:
        members = self._layers.members
        named = sorted(self._name if node == self._me else members[node].name for node in nodes)
        more = f" and {len(named) - _NAMED_MAX} more" if len(named) > _NAMED_MAX else ""
        return ", ".join(named[:_NAMED_MAX]) + more

    # -- sending

    def _send_to_neighbours(self, message: OverlayMessage, but: Iterable[NodeId] = ()) -> None:
        """Send a message to the neighbours in the old and new overlays, except those in `but`."""
        peers = self.neighbours() | self.broadcast_peers()
        for peer in sorted(peers.difference(but)):
            self._send(peer, message)

    def _send(self, peer: NodeId, message: OverlayMessage) -> None:
        """Send a message to a peer. The leader's own `SwitchReady` is recorded directly."""
        if peer != self._me:
            self._out.append(OverlaySend(peer, message, self._layers.endpoints(peer)))
        elif self._leader_state is not None and isinstance(message, SwitchReady):
            if message.why_not:
                self._leader_state.refusal = f"this node cannot: {message.why_not}"
            else:
                self._leader_state.stand[peer] = frozenset(message.neighbours)


def _count_components(neighbours: dict[NodeId, frozenset[NodeId]]) -> int:
    """Return the number of connected components of a graph. A link counts if either end reports it."""
    links: dict[NodeId, set[NodeId]] = {node: set() for node in neighbours}
    for node, peers in neighbours.items():
        for peer in peers & neighbours.keys():
            links[node].add(peer)
            links[peer].add(node)
    unseen, components = set(links), 0
    while unseen:
        components += 1
        reached = [unseen.pop()]
        while reached:
            found = links[reached.pop()] & unseen
            unseen -= found
            reached += found
    return components
