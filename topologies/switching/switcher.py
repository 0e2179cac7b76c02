"""Switches the overlay of a whole cluster while traffic flows: make before break, with verification and rollback.

The problem: n nodes hold links by one set of rules, and are to hold them by another. If each changed by itself, there
would be a time when one half looks for neighbours by rules that the other does not follow, and the cluster is in
pieces. So both overlays run side by side for a while, and one node leads the change:

1. *Prepare.* The leader tells every member, and each passes it on. Each node starts the new overlay beside the old one;
   links that both want are shared (`layers`). Everything still goes by the old one.
2. *Verify.* Each node whose new overlay stands (it has neighbours, and the links to all of them are open) tells the
   leader, and names them. When all have, and the graph of what they named is in one piece, the leader decides.
3. *Cut over.* `Settle` goes to all. A node that hears it takes its neighbours from the new overlay from then on. The
   links of the old one are kept for a moment, as others may still speak over them, and then closed.
4. *Roll back.* If a node cannot build it, or not all nodes answer in time, or the graph is in pieces, the leader
   settles for the old overlay; the new one is given up, and nothing has changed.

Invariants: a node takes its neighbours from one overlay at any time, and that one stood when it began to. Decisions are
ordered, and the greatest counts (`TopologyDecision`): all nodes end with the same one, in any order of arrival.
They are told to each peer whose link opens, so one that was away or joins later follows by itself, again by building
first and leaving the old one when the new one stands.

The leader is the living member with the lowest id; when it dies in the middle, the next lowest takes over what it knows
of. Two that both believe to lead do no harm, since decisions are ordered. Where there is consensus, the leader asks it
before all cut over (`Decide`): so a part that is cut off from the majority stays as it is, and decisions are ordered as
they were committed.

A cluster that has outgrown its first overlay needs no leader: each node that is told `Grow` follows the same decision.
It leaves the old overlay at once, which would otherwise go on dialling every member that arrives.

The driver's duties are those of every overlay (`fdn.topologies.overlay`), and:

1. Hand `Switch` to the node that `coordinator` names, and there alone.
2. Answer `Decide` with `Decided`: when consensus has committed it, or at once where there is none.
3. `Switched` tells that `neighbours()` comes from another overlay; `SwitchEnded`, at the leader, what became of it.
"""

import collections
import dataclasses
import math
from collections.abc import Callable, Collection, Iterable
from typing import assert_never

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
from fdn.topologies.switching.layers import Layers
from fdn.topologies.switching.messages import (
    NEIGHBOURS_MAX,
    Agreed,
    Layer,
    Prepare,
    Ready,
    Said,
    Settle,
    TopologyDecision,
)
from fdn.topologies.switching.settings import SwitchingSettings
from fdn.topologies.switching.shapes import Shape

__all__ = (
    "Decide",
    "Decided",
    "Grow",
    "Switch",
    "SwitchEnded",
    "Switched",
    "Switcher",
    "SwitcherEffect",
    "SwitcherInput",
    "SwitcherStats",
)

_NOBODY = NodeId("")
_NAMED_MAX = 5  # members in a reason
# That a decision may be ahead of ours: a lie must not leave a cluster without epochs. Revisions of consensus, which
# raise them, grow by tens of thousands a second.
_EPOCH_LEAP_MAX = 2**40
_CONFIRM_ROUNDS = 5  # rounds that repeat a decision to unconfirmed members; later they hear it from others


class Switch(msgspec.Struct, frozen=True):
    """An input: change the cluster's overlay. Only for the node that `coordinator` names."""

    shape: Shape


class Grow(msgspec.Struct, frozen=True):
    """An input, for any node: replace the first overlay with this one. It has no effect after a switch."""

    shape: Shape
    why: str


class Switched(msgspec.Struct, frozen=True):
    """An effect: `neighbours()` comes from another overlay from now on."""

    before: Layer
    after: Layer
    why: str


class SwitchEnded(msgspec.Struct, frozen=True):
    """An effect, at the node that led: what was decided, and what became of it."""

    settled: TopologyDecision
    why_not: str  # empty: the new overlay runs; else why the old one stayed
    late: tuple[NodeId, ...]  # members that have not confirmed; they follow when they hear of it
    took_s: float


class Decide(msgspec.Struct, frozen=True):
    """An effect, at the node that leads: this one stands everywhere; may all cut over?"""

    layer: Layer


class Decided(msgspec.Struct, frozen=True):
    """An input: the answer to `Decide`."""

    layer: Layer
    revision: int = 0  # at which consensus has committed it: higher for each later decision; 0: there is none
    why_not: str = ""


SwitcherInput = OverlayInput | Switch | Grow | Decided
SwitcherEffect = OverlayEffect | OverlaySend | Decide | Switched | SwitchEnded


@dataclasses.dataclass(frozen=True, slots=True)
class SwitcherStats:
    """Counters since the start."""

    epoch: int  # epoch of the last decision
    switches: int  # topology switches on this node
    rolled_back: int  # switches that this node prepared and rolled back
    ignored: int  # messages that were invalid or for a former overlay


class _Plan(msgspec.Struct):
    """What is being built here."""

    layer: Layer
    lead: NodeId
    give_up_at: float
    heard: dict[NodeId, int] = msgspec.field(default_factory=dict)  # the last round of each that led
    why_not: str = ""
    is_told: bool = False  # whether the lead knows how we stand


class _Led(msgspec.Struct):
    """What we lead."""

    layer: Layer
    began: float
    until: float
    next_round_at: float = -math.inf
    round: int = 0
    stand: dict[NodeId, frozenset[NodeId]] = msgspec.field(default_factory=dict)
    refusal: str = ""
    is_asked: bool = False  # whether `Decide` waits for its answer
    decided: TopologyDecision | None = None
    why_not: str = ""
    agreed: set[NodeId] = msgspec.field(default_factory=set)


class Switcher:
    """One node's overlay, whichever it is at the time. An `Overlay`, with more inputs and effects.

    Args:
        me: Our node id.
        shape: The overlay to begin with.
        make: Makes one; raises ValueError if this node cannot have it.
        settings: Timeouts and limits.
        joins: Whether we join others, whose decision then overrides our settings.
        name: Ours, for people.
        paces: See `Layers`.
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
        paces: bool = False,
    ) -> None:
        self._me = me
        self._name = name or me
        self._make = make
        self._settings = settings
        self._layers = Layers(paces=paces)
        self._current = Layer(0, _NOBODY, shape)
        self._layers.add(self._current, make(shape), -math.inf)
        self._settled = TopologyDecision(0 if joins else 1, _NOBODY, self._current)
        self._plan: _Plan | None = None
        self._led: _Led | None = None
        self._settle_round = 0  # in which it was last heard of
        self._adopt_by = math.inf  # when a decision is followed though its overlay does not stand here
        self._adopt_why = ""
        self._closing: dict[Layer, float] = {}  # overlays that were left, and when their links close
        self._early: collections.deque[tuple[Layer, NodeId, OverlayMessage]] = collections.deque(
            maxlen=settings.early_max
        )
        self._out: list[SwitcherEffect] = []
        self._switch_count = self._rolled_back_count = self._ignored_count = 0

    # -- what others ask

    @property
    def has_grown(self) -> bool:
        """Whether the last decision came from `Grow`."""
        return self._settled.layer.epoch > 0 and self._settled.layer.by == _NOBODY

    @property
    def shape(self) -> Shape:
        """Of the overlay that our neighbours come from."""
        return Shape(self._current.shape)

    @property
    def settled(self) -> TopologyDecision:
        """The last decision that we know of."""
        return self._settled

    @property
    def planned(self) -> Layer | None:
        """What is being built beside it."""
        return None if self._plan is None else self._plan.layer

    @property
    def coordinator(self) -> NodeId:
        """Return the leader of the next switch: the live member with the lowest id."""
        return min(self._me, *self._layers.members) if self._layers.members else self._me

    @property
    def overlay(self) -> Overlay:
        """The one that our neighbours come from."""
        return self._layers.overlay(self._current)

    def neighbours(self) -> frozenset[NodeId]:
        return self._layers.neighbours(self._current)

    def broadcast_peers(self) -> frozenset[NodeId]:
        """Where broadcasts go: the neighbours in all partial overlays, those being built or left included.

        A broadcast crosses the cluster while some nodes have cut over and others have not.
        """
        layers = [self._current, *self._closing]
        if self._plan is not None and self._plan.layer in self._layers:
            layers.append(self._plan.layer)
        partial = [self._layers.neighbours(layer) for layer in layers if Shape(layer.shape).is_partial]
        return frozenset().union(*partial)

    def stats(self) -> SwitcherStats:
        return SwitcherStats(self._settled.epoch, self._switch_count, self._rolled_back_count, self._ignored_count)

    # -- inputs

    def handle(self, input: SwitcherInput, now: float) -> list[SwitcherEffect]:
        """Take in one input.

        Raises:
            ValueError: A switch is under way, or it is that overlay already.
        """
        match input:
            case OverlayReceived(sender, message):
                self._on_message(sender, message, now)
            case Switch(shape):
                self._on_switch(shape, now)
            case Grow(shape, why):
                settled = self._settled
                if settled.layer.epoch == 0 and self._plan is None:
                    self._follow(
                        TopologyDecision(max(1, settled.epoch), settled.lead, Layer(1, _NOBODY, shape)), why, now
                    )
            case Decided():
                self._on_decided(input, now)
            case MemberChanged():
                self._on_member_changed(input, now)
            case LinkUp(peer):
                self._out += self._layers.handle(input, now)
                if self._layers.is_up(peer):
                    self._send(peer, Settle(self._settled))
            case LinkDown() | Pinned() | Tick():
                self._out += self._layers.handle(input, now)
            case _:
                assert_never(input)
        if self._plan is not None or self._led is not None or self._closing or self._current != self._settled.layer:
            self._go_on(now)
        out, self._out = self._out, []
        return out

    def next_deadline(self) -> float | None:
        due = min(self._layers.next_deadline(), self._adopt_by, *self._closing.values(), math.inf)
        if self._plan is not None:
            due = min(due, self._plan.give_up_at)
        if self._led is not None:
            due = min(due, self._led.until, self._led.next_round_at)
        return None if due == math.inf else due

    def _on_member_changed(self, change: MemberChanged, now: float) -> None:
        lived = change.subject in self._layers.members
        self._out += self._layers.handle(change, now)
        if lived and change.subject not in self._layers.members:
            self._take_over(now)  # not at other times: one that joins may not know the leader yet
        if self._current != self._settled.layer and self._settled.layer not in self._layers:
            self._adopt("a new member has made it possible", now)  # there was no server yet, say

    def _on_switch(self, shape: Shape, now: float) -> None:
        if self._plan is not None or self._led is not None:
            raise ValueError(f"a switch to {(self._plan or self._led).layer.shape} is under way")  # type: ignore[union-attr]
        if shape is self.shape:
            raise ValueError(f"the overlay is {shape} already")
        layer = Layer(self._settled.epoch + 1, self._me, shape)
        self._lead(layer, now)
        self._prepare(layer, self._me, now)

    def _on_decided(self, answer: Decided, now: float) -> None:
        led = self._led
        if led is not None and led.layer == answer.layer and led.is_asked and led.decided is None:
            self._decide(led, answer.why_not, now, answer.revision)

    def _on_message(self, sender: NodeId, message: OverlayMessage, now: float) -> None:
        told = getattr(message, "settled", None) or getattr(message, "layer", None)
        if told is not None and told.epoch - self._settled.epoch > _EPOCH_LEAP_MAX:
            self._ignored_count += 1
            return
        match message:
            case Said(layer, inner):
                if layer in self._layers:
                    self._out += self._layers.deliver(layer, sender, inner, now)
                elif layer.epoch > self._settled.epoch or self._settled.layer.epoch == 0 < layer.epoch:
                    self._early.append((layer, sender, inner))
                else:
                    self._ignored_count += 1
            case Prepare():
                self._on_prepare(sender, message, now)
            case Ready(layer, neighbours, why_not):
                led = self._led
                if led is None or led.layer != layer or led.decided is not None:
                    self._ignored_count += 1
                elif why_not:
                    led.refusal = led.refusal or f"{sender} cannot: {why_not[:200]}"
                else:
                    led.stand[sender] = frozenset(neighbours[:NEIGHBOURS_MAX])
            case Settle():
                self._on_settle(sender, message, now)
            case Agreed(settled):
                if self._led is not None and self._led.decided == settled:
                    self._led.agreed.add(sender)
            case _:
                self._ignored_count += 1

    def _on_prepare(self, sender: NodeId, message: Prepare, now: float) -> None:
        layer, lead = message.layer, message.lead
        if layer.epoch <= self._settled.epoch:
            self._send(lead, Settle(self._settled))  # it has missed what was decided meanwhile
            return
        if self._plan is not None and layer < self._plan.layer:
            return  # of two that were planned at once the greater is built
        led = self._led
        if led is not None and led.layer < layer:
            self._end_lead(led.why_not if led.decided else "another switch was begun at the same time", now)
        if self._plan is None or self._plan.layer != layer:
            self._prepare(layer, lead, now)
        plan = self._plan
        if plan is None or message.round <= plan.heard.get(lead, 0):
            return
        plan.heard[lead] = message.round
        plan.lead, plan.is_told = lead, False
        if message.passes_on:
            self._tell_all(message, but=(sender, lead))

    def _on_settle(self, sender: NodeId, message: Settle, now: float) -> None:
        settled, before = message.settled, self._current
        if settled < self._settled:
            self._send(settled.lead if message.round else sender, Settle(self._settled))
            return
        if settled > self._settled:
            self._follow(settled, "it was decided", now)
            led = self._led
            if led is not None and led.layer.epoch <= settled.epoch:  # another node believed us dead, and took over
                self._end_lead("" if settled.layer == led.layer else "another member has decided otherwise", now)
            if not message.round and settled.layer != before:
                unlinked = [
                    peer for peer in sorted(self.neighbours()) if not self._layers.is_up(peer)
                ]  # told when it opens
                self._tell_all(Settle(settled), but=(sender, *unlinked))
        if message.round > self._settle_round:
            self._settle_round = message.round
            if message.passes_on:
                self._tell_all(message, but=(sender, settled.lead))
            if self._current == before == settled.layer:
                self._send(settled.lead, Agreed(settled))

    # -- building, and changing over

    def _prepare(self, layer: Layer, lead: NodeId, now: float) -> None:
        """Build an overlay beside the one that runs."""
        self._give_up_plan(now, "another switch was begun")
        plan = self._plan = _Plan(layer, lead, now + 3 * self._settings.timeout_s)
        plan.why_not = self._start(layer, now)

    def _start(self, layer: Layer, now: float) -> str:
        """Start an overlay; returns why it cannot be."""
        if layer in self._layers:
            return ""
        if self._closing.pop(layer, None) is not None:
            self._out += self._layers.remove(layer, "it begins anew")
        try:
            overlay = self._make(Shape(layer.shape))
        except ValueError as error:
            return str(error) or f"{layer.shape} is not known here"
        self._out += self._layers.add(layer, overlay, now)
        early = [said for said in self._early if said[0] == layer]
        self._early.clear()
        for _, sender, message in early:
            self._out += self._layers.deliver(layer, sender, message, now)
        return ""

    def _give_up_plan(self, now: float, why: str) -> None:
        plan, self._plan = self._plan, None
        if plan is not None and plan.layer != self._current:
            self._rolled_back_count += 1
            self._out += self._layers.remove(plan.layer, why)

    def _follow(self, settled: TopologyDecision, why: str, now: float) -> None:
        """Do as was decided: at once if what was chosen stands here, else as soon as it does."""
        self._settled, self._settle_round = settled, 0
        if self._plan is not None and self._plan.layer == settled.layer:
            self._plan = None
        elif self._plan is not None and self._plan.layer.epoch <= settled.epoch:
            self._give_up_plan(now, "the old overlay stays")
        if settled.layer == self._current:
            self._adopt_by = math.inf
            return
        if not self._adopt(why, now):
            self._ignored_count += 1  # a shape that this node cannot have: it stays with what it has

    def _adopt(self, why: str, now: float) -> bool:
        """Build what was decided, unless this node cannot have it."""
        if self._start(self._settled.layer, now):
            return False
        self._adopt_by, self._adopt_why = now + (0.0 if self.has_grown else self._settings.timeout_s), why
        self._cut_over(why, now)
        return True

    def _cut_over(self, why: str, now: float) -> None:
        after = self._settled.layer
        if after == self._current or after not in self._layers:
            return
        if not self._layers.stands(after) and now < self._adopt_by:
            return
        before, self._current = self._current, after
        self._adopt_by = math.inf
        self._switch_count += 1
        self._layers.freeze(before)
        self._closing[before] = now + self._settings.drain_s
        self._out.append(Switched(before, after, why))
        if self._settled.lead != _NOBODY:
            self._send(self._settled.lead, Agreed(self._settled))

    def _go_on(self, now: float) -> None:
        for layer in [layer for layer, close_at in self._closing.items() if close_at <= now]:
            del self._closing[layer]
            self._out += self._layers.remove(layer, f"{layer.shape} is over")
        self._cut_over(self._adopt_why, now)
        plan = self._plan
        if plan is not None and plan.give_up_at <= now:
            self._give_up_plan(now, "the switch has lost its leader")
            self._tell_all(Settle(self._settled))  # a peer that knows a later decision answers
        elif plan is not None and not plan.is_told and (plan.why_not or self._layers.stands(plan.layer)):
            plan.is_told = True
            neighbours = () if plan.why_not else tuple(sorted(self._layers.neighbours(plan.layer))[:NEIGHBOURS_MAX])
            self._send(plan.lead, Ready(plan.layer, neighbours, plan.why_not))
        if self._led is not None:
            self._lead_on(self._led, now)

    # -- leading

    def _lead(self, layer: Layer, now: float) -> None:
        self._led = _Led(layer, now, now + self._settings.timeout_s)

    def _take_over(self, now: float) -> None:
        """Lead what a dead leader had begun, if it is our turn."""
        plan = self._plan
        if plan is None or self._led is not None or plan.lead == self._me or plan.lead in self._layers.members:
            return
        if self.coordinator == self._me:
            plan.lead, plan.is_told = self._me, False
            self._lead(plan.layer, now)

    def _lead_on(self, led: _Led, now: float) -> None:
        members = self._layers.members
        if led.decided is None:
            missing = [node for node in (self._me, *members) if node not in led.stand]
            pieces = 0 if missing else _pieces({node: led.stand[node] for node in (self._me, *members)})
            if led.refusal:
                self._decide(led, led.refusal, now)
            elif led.is_asked:
                if now >= led.until:
                    self._decide(led, "consensus has not decided it in time", now)
            elif pieces == 1:
                led.is_asked = True
                led.until = now + self._settings.timeout_s
                self._out.append(Decide(led.layer))
            elif now >= led.until:
                late = f"it was not ready in time at {self._names(missing)}"
                self._decide(led, late if missing else f"it was split into {pieces} partitions", now)
        if led.decided is not None and (led.agreed.issuperset(members) or now >= led.until):
            self._end_lead(led.why_not, now)
            return
        if now >= led.next_round_at:
            led.round += 1
            led.next_round_at = now + self._settings.round_s
            passes_on = not self.neighbours() >= members.keys()
            if led.decided is not None:
                answered: Collection[NodeId] = led.agreed
                message: OverlayMessage = Settle(led.decided, led.round, passes_on)
            else:
                answered = led.stand
                message = Prepare(led.layer, self._me, led.round, passes_on)
                if self._plan is not None:
                    self._plan.is_told = False  # our own neighbours may be others by now
            self._tell_all(message)
            if led.round > 1:  # the old overlay may have come apart
                told = self.neighbours() | self.broadcast_peers()
                silent = sorted(members.keys() - told - set(answered))
                for peer in silent[: self._settings.direct_max]:
                    self._send(peer, message)

    def _decide(self, led: _Led, why_not: str, now: float, revision: int = 0) -> None:
        led.why_not = why_not
        led.decided = TopologyDecision(
            led.layer.epoch + revision, self._me, self._settled.layer if why_not else led.layer
        )
        led.until = now + _CONFIRM_ROUNDS * self._settings.round_s
        led.next_round_at = now
        self._follow(led.decided, "this node led the switch", now)

    def _end_lead(self, why_not: str, now: float) -> None:
        led, self._led = self._led, None
        assert led is not None
        late = tuple(sorted(self._layers.members.keys() - led.agreed)) if led.decided is not None else ()
        self._out.append(SwitchEnded(self._settled, why_not, late, now - led.began))

    def _names(self, nodes: list[NodeId]) -> str:
        members = self._layers.members
        named = sorted(self._name if node == self._me else members[node].name for node in nodes)
        more = f" and {len(named) - _NAMED_MAX} more" if len(named) > _NAMED_MAX else ""
        return ", ".join(named[:_NAMED_MAX]) + more

    # -- telling others

    def _tell_all(self, message: OverlayMessage, but: Iterable[NodeId] = ()) -> None:
        """To all neighbours, old and new; each passes on what it had not heard."""
        told = self.neighbours() | self.broadcast_peers()
        for peer in sorted(told.difference(but)):
            self._send(peer, message)

    def _send(self, peer: NodeId, message: OverlayMessage) -> None:
        if peer != self._me:
            self._out.append(OverlaySend(peer, message, self._layers.endpoints(peer)))
        elif self._led is not None and isinstance(message, Ready):
            if message.why_not:
                self._led.refusal = f"this node cannot: {message.why_not}"
            else:
                self._led.stand[peer] = frozenset(message.neighbours)


def _pieces(neighbours: dict[NodeId, frozenset[NodeId]]) -> int:
    """Into how many parts a graph falls, whichever end of a link told of it."""
    links: dict[NodeId, set[NodeId]] = {node: set() for node in neighbours}
    for node, peers in neighbours.items():
        for peer in peers & neighbours.keys():
            links[node].add(peer)
            links[peer].add(node)
    unseen, pieces = set(links), 0
    while unseen:
        pieces += 1
        reached = [unseen.pop()]
        while reached:
            found = links[reached.pop()] & unseen
            unseen -= found
            reached += found
    return pieces
