"""A simulated driver for the production membership cores: SWIM, an overlay and the healer.

With an overlay, messages travel over links as in production: a link is dialled with a handshake and redialled when
lost, and its failures are evidence for SWIM. Without an overlay, each message is a datagram. That is the setting of the
SWIM and Lifeguard papers, and it lets a thousand members fit in one process.
"""

import dataclasses
import math
import random
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, assert_never

from fdn.topologies.full_mesh import FullMesh
from fdn.topologies.identity import NodeId
from fdn.topologies.overlay import (
    Connect,
    DropLink,
    LinkDown,
    LinkUp,
    Overlay,
    OverlayEffect,
    OverlayInput,
    OverlayMessage,
    OverlayReceived,
    OverlaySend,
)
from fdn.topologies.partition_healer import Dial, HealerInput, HealerSettings, PartitionHealer, SeedReplied
from fdn.topologies.swim import (
    CpuStarved,
    Effect,
    EvidenceKind,
    Input,
    JoinersAdmitted,
    JoinersPreviewed,
    LinkEvidence,
    MemberChanged,
    MemberClaim,
    Neighbours,
    PeerMet,
    RanLate,
    Received,
    Refuted,
    Send,
    Status,
    Swim,
    SwimSettings,
    Tick,
)
from fdn.topologies.swim.messages import CLAIMS_MAX, PushPull
from tools.sim.network import DialOutcome
from tools.sim.process import Process

__all__ = ("Member", "MemberSettings")

_CHANNEL: Final = "gossip"
_SCHEME: Final = "sim://"
_PENDING_MAX: Final = 64  # messages for a link that is being dialled; past it the oldest go
_LATE_S: Final = 0.05  # as in `fdn.runtime.loops.core_pump`


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class MemberSettings:
    """The components and settings of a simulated member.

    Attributes:
        swim: The settings of SWIM.
        healer: The settings of the healer.
        seeds: Names of processes to join through.
        overlay: Makes the overlay at each start, from the member's own claim and a random generator. With None there
            are no links, and every message is a datagram.
        is_partial: Whether the overlay is not a full mesh, so that SWIM is notified of its neighbours. Messages to
            other members use a one-off connection, instead of production's relays.
        core: Makes the SWIM core at each start.
        redial_least_s: The backoff before the first redial of a lost link. It doubles each time, jittered by half.
        redial_most_s: The maximum backoff.
    """

    swim: SwimSettings = dataclasses.field(default_factory=SwimSettings)
    healer: HealerSettings = dataclasses.field(default_factory=HealerSettings)
    seeds: tuple[str, ...] = ()
    overlay: Callable[[MemberClaim, random.Random], Overlay] | None = lambda claim, rng: FullMesh()
    is_partial: bool = False
    core: type[Swim] = Swim
    redial_least_s: float = 0.05
    redial_most_s: float = 2.0


@dataclasses.dataclass(slots=True, eq=False)
class _Link:
    opened: bool = False
    attempts: int = 0
    pending: list[Any] = dataclasses.field(default_factory=list)


class Member:
    """The program of one member. Make it with `functools.partial(Member, settings)`.

    Args:
        settings: The member's components.
        process: The process that runs it. Its name is the node id, and its start count the boot generation.

    Attributes:
        swim: The core, for inspection.
        changes: Every membership change since the start.
    """

    def __init__(self, settings: MemberSettings, process: Process) -> None:
        self._settings = settings
        self._process = process
        me = NodeId(process.name)
        endpoints = {_CHANNEL: _SCHEME + me}
        claim = MemberClaim(me, (process.life, 0), Status.ALIVE, name=me, endpoints=endpoints, by=me)
        self.swim = settings.core(claim, settings.swim, process.rng, is_host_silent=self._is_host_silent)
        self.changes: list[MemberChanged] = []
        self._healer = PartitionHealer(
            me, [_SCHEME + seed for seed in settings.seeds], _CHANNEL, settings.healer, process.rng
        )
        self._overlay = settings.overlay(claim, process.rng) if settings.overlay is not None else None
        self._noticed = math.nan  # the last deadline whose lateness was reported
        self._due = math.inf  # the next deadline; infinite once its lateness was reported
        self._links_due: float | None = None  # the next deadline of healer, overlay or redials; None: recompute
        self._links: dict[NodeId, _Link] = {}
        self._redials: dict[NodeId, float] = {}  # lost links, and when each is dialled again
        self._asides: dict[NodeId, list[Any]] = {}  # messages for non-neighbours, until their dial succeeds
        self._neighbours: frozenset[NodeId] = frozenset()
        self._believed: set[str] = set()  # peers that have greeted, and have not been declared dead since

    def view(self) -> dict[str, Status]:
        """Return the believed status of each member, this one included."""
        return {subject: claim.status for subject, claim in self.swim.members().items()}

    def linked(self) -> set[str]:
        """Return the peers with an open link."""
        return {peer for peer, link in self._links.items() if link.opened}

    def learn(self, claims: Mapping[NodeId, MemberClaim]) -> None:
        """Preload these members as long known, which skips simulating the formation of a large cluster."""
        others = dict(claims)
        others.pop(NodeId(self._process.name), None)
        if self._overlay is None:
            self._remember(others)
        else:
            told = tuple(others.values())
            for start in range(0, len(told), CLAIMS_MAX):
                self._feed(Received(told[0].subject, PushPull(told[start : start + CLAIMS_MAX])))
            for subject in others:
                self.swim._gossiper.queue.forget(subject)
        self.swim._due_is_known = False

    def _remember(self, others: dict[NodeId, MemberClaim]) -> None:
        order = list(others)
        self._process.rng.shuffle(order)
        self._know(others, dict.fromkeys(others), order, 0)

    def _know(
        self, others: dict[NodeId, MemberClaim], watched: dict[NodeId, float | None], order: list[NodeId], place: int
    ) -> None:
        swim, now = self.swim, self._process.now
        swim._membership.table = others
        swim._exchange.schedule(now)
        prober = swim._prober
        prober._watched, prober._round, prober._position = watched, order, place
        prober._next_at = now + self._process.rng.uniform(0.0, self._settings.swim.probe_interval_s)
        swim._due_is_known = False

    # -- the program

    def on_start(self) -> None:
        """Nothing: the healer dials the seeds with its first tick."""

    def on_message(self, sender: str, message: Any) -> None:
        self._notice_lag()
        if self._overlay is not None and sender not in self._believed:
            self._process.hang_up(sender)  # the sender assumes that we know it, and must handshake again
            return
        if isinstance(message, OverlayMessage):
            self._feed_overlay(OverlayReceived(NodeId(sender), message))
        else:
            self._feed(Received(NodeId(sender), message))

    def on_greeting(self, sender: str, greeting: MemberClaim) -> MemberClaim:
        self._notice_lag()
        if sender != self._process.name:
            self._believed.add(sender)
            self._feed(PeerMet(greeting))
        return self.swim.me

    def on_closed(self, peer: str) -> None:
        self._notice_lag()
        link = self._links.get(NodeId(peer))
        if link is not None and link.opened:
            self._lost(NodeId(peer), link, EvidenceKind.CLOSED)

    def on_starved(self) -> None:
        """Report to SWIM that the machine is short of processor time."""
        self._feed(CpuStarved())

    def on_tick(self) -> None:
        self._notice_lag()
        now = self._process.now
        due = self.swim.next_deadline()
        if due is not None and due <= now:
            self._feed(Tick())
        due = self._healer.next_deadline()
        if due is not None and due <= now:
            for dial in self._heal(Tick()):
                self._dial_once(dial.endpoint)
        if self._overlay is not None:
            due = self._overlay.next_deadline()
            if due is not None and due <= now:
                self._feed_overlay(Tick())
            if self._redials and min(self._redials.values()) <= now:
                for peer, link in list(self._links.items()):
                    if self._redials.get(peer, math.inf) <= now:
                        self._dial(peer, link)

    def next_deadline(self) -> float | None:
        if self._links_due is None:  # cached: this is called after every event, and most concern only SWIM
            others = [self._healer.next_deadline(), *self._redials.values()]
            if self._overlay is not None:
                others.append(self._overlay.next_deadline())
            self._links_due = min((due for due in others if due is not None), default=math.inf)
        due = self.swim.next_deadline()
        if due is None or self._links_due < due:
            due = self._links_due
        if due != self._noticed:
            self._due = self._process.now if due == -math.inf else due
        return None if due == math.inf else due

    # -- carrying out

    def _notice_lag(self) -> None:
        """Report a late wake-up to SWIM before any other input, as the production driver does."""
        lag_s = self._process.now - self._due
        if lag_s >= _LATE_S:
            self._noticed, self._due = self._due, math.inf
            self._feed(RanLate(lag_s))

    def _is_host_silent(self, peer: NodeId) -> bool:
        """Return whether TCP would be retransmitting to a peer. Any loss in either direction may cause that."""
        if self._overlay is None:  # datagrams are not acknowledged
            return False
        process = self._process
        paths = process.network.path(process.name, peer), process.network.path(peer, process.name)
        rng = process.world.rng("retransmissions")
        return any(path is None or rng.random() < path.loss for path in paths)

    def _feed(self, input: Input) -> None:
        self._carry_out(self.swim.handle(input, self._process.now))

    def _carry_out(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            match effect:
                case Send(peer, message):
                    self._send(peer, message)
                case MemberChanged():
                    self._on_changed(effect)
                case JoinersAdmitted() | JoinersPreviewed():
                    raise AssertionError("no node of this model greets as a newcomer")
                case Refuted(me):
                    self._process.note("refutes", *me.incarnation)
                case _:
                    assert_never(effect)

    def _on_changed(self, change: MemberChanged) -> None:
        peer, after = change.subject, change.after
        self.changes.append(change)
        if after is None:
            self._process.note("forgets", peer)
        elif self._process.world.is_noted:
            self._process.note(f"holds {after.status.value}", peer, *after.incarnation, after.by, after.reason)
        self._heal(change)
        if self._overlay is not None:
            self._feed_overlay(change)
            if after is None or after.status in (Status.DEAD, Status.LEFT):
                self._believed.discard(peer)
                self._process.hang_up(peer)

    def _heal(self, input: HealerInput) -> list[Dial]:
        self._links_due = None
        return self._healer.handle(input, self._process.now)

    def _feed_overlay(self, input: OverlayInput) -> None:
        if self._overlay is not None:
            self._links_due = None
            self._connect(self._overlay.handle(input, self._process.now))
            if self._settings.is_partial and self._overlay.neighbours() != self._neighbours:
                self._neighbours = self._overlay.neighbours()
                self._feed(Neighbours(self._neighbours))

    def _connect(self, effects: Iterable[OverlayEffect | OverlaySend]) -> None:
        for effect in effects:
            match effect:
                case OverlaySend(peer, message):
                    self._send(peer, message)
                case Connect(peer):
                    self._links[peer] = _Link()
                    self._dial(peer, self._links[peer])
                case DropLink(peer):
                    self._links.pop(peer, None)
                    self._redials.pop(peer, None)
                    self._process.unlink(peer)
                case _:
                    assert_never(effect)

    def _send(self, peer: NodeId, message: Any) -> None:
        link = self._links.get(peer)
        if self._overlay is None or (link is not None and link.opened):
            self._process.send(peer, message)
        elif link is not None:
            link.pending = [*link.pending[1 - _PENDING_MAX :], message]
        elif peer in self._asides:
            self._asides[peer] = [*self._asides[peer][1 - _PENDING_MAX :], message]
        else:
            self._asides[peer] = [message]
            self._process.dial(peer, self.swim.me, lambda outcome, reply: self._on_aside(peer, outcome))

    def _on_aside(self, peer: NodeId, outcome: DialOutcome) -> None:
        for message in self._asides.pop(peer):
            if outcome is DialOutcome.ANSWERED:
                self._process.send(peer, message)

    def _dial_once(self, endpoint: str) -> None:
        def on_dialled(outcome: DialOutcome, reply: MemberClaim) -> None:
            if outcome is not DialOutcome.ANSWERED:
                return
            self._heal(SeedReplied(endpoint, reply.subject))
            if reply.subject != self._process.name:
                self._feed(PeerMet(reply))

        self._process.dial(endpoint.removeprefix(_SCHEME), self.swim.me, on_dialled)

    def _dial(self, peer: NodeId, link: _Link) -> None:
        link.attempts += 1
        self._links_due = None
        self._redials.pop(peer, None)
        self._process.dial(peer, self.swim.me, lambda outcome, reply: self._on_dialled(peer, link, outcome, reply))

    def _on_dialled(self, peer: NodeId, link: _Link, outcome: DialOutcome, reply: MemberClaim) -> None:
        if self._links.get(peer) is not link:
            return
        match outcome:
            case DialOutcome.ANSWERED:
                link.opened = True
                link.attempts = 0
                self._process.link(peer)
                self._feed(PeerMet(reply))
                pending, link.pending = link.pending, []
                for message in pending:
                    self._send(peer, message)
                self._feed_overlay(LinkUp(peer))
            case DialOutcome.REFUSED:
                self._lost(peer, link, EvidenceKind.REFUSED)
            case DialOutcome.UNREACHABLE:
                self._lost(peer, link, EvidenceKind.UNREACHABLE)
            case _:
                assert_never(outcome)

    def _lost(self, peer: NodeId, link: _Link, kind: EvidenceKind) -> None:
        link.opened = False
        link.pending = []
        settings = self._settings
        pause_s = min(settings.redial_most_s, settings.redial_least_s * 2.0 ** min(link.attempts, 16))
        self._links_due = None
        self._redials[peer] = self._process.now + pause_s * self._process.rng.uniform(0.5, 1.0)
        self._feed_overlay(LinkDown(peer, kind.value))
        self._feed(LinkEvidence(peer, kind))
