"""The probe schedule of the failure detector, and the outcome of each probe. SWIM sections 3.1 and 4.3.

In every probe interval, the next member of a shuffled list gets a Ping. If no Ack comes within `ack_timeout_s`, a few
*helpers* get a PingReq (an indirect probe). If no Ack has come by the end of the interval, the probe has failed. The
list is traversed round robin and reshuffled after each round, and a new member is inserted at a random position. Each
member is thus probed at least once in 2n - 1 intervals. The first detection by any node takes e / (e - 1) intervals on
average.

Two neighbours in a large overlay *share* their probes, because a Ping proves its sender alive just as an Ack does. Each
side probes when the other has been silent for one round, and the side that was probed last goes first. Such a round is
one interval shorter. It detects a death as soon as unshared probes do, with a quarter fewer messages.

The local health score (`awareness`) multiplies all timers. A probe that is prolonged for that reason is repeated every
interval. Otherwise a probe that began during a network partition would accuse a live member long after the partition. A
helper whose Ping gets no timely Ack sends a `Nack`, so that the requester can tell a silent target from a fault of its
own network.

The peer may also be the slow side: it shares its processor, or was stopped and has a backlog. A late Ack or a
refutation shows that it is alive. Its next probes then get a *grace period* as long as its last reply took, until it
replies promptly again. Without that, the members on a busy machine would accuse each other, refute, and add the load of
that gossip.
"""

import collections
import math
import random
from collections.abc import Callable

import msgspec

from fdn.topologies.identity import NodeId
from fdn.topologies.swim.awareness import LocalHealth
from fdn.topologies.swim.settings import SwimSettings

__all__ = ("ForwardAck", "PingPeer", "ProbeEvent", "ProbeFailed", "Prober", "SendNack", "SendPingReqs")

# indirect probes that this node makes as a helper at once
_RELAYS_MAX = 1024
_FAILED_MAX = 256  # failed probes that are remembered, because their Ack may still come
_FAILED_S_MAX = 600.0
_GRACE_INTERVALS_MAX = 3.0  # longest grace period for a peer that replies late
_DIAL_ROUND_TRIPS = 16  # a non-neighbour needs a new connection each way: about 8 round trips, doubled for jitter
# the latest Acks, whose median delay measures congestion
_RECENT_ACKS = 5
_CONGESTION_FACTOR = 16  # on a saturated machine, the slowest replies take many times the median
_CONGESTION_INTERVALS = 30.0  # longest extension for congestion
_SHARING_MAX = 16  # most watched peers for shared probes; each input scans all their turns
_RECENT_SAMPLES = 4
_RTT_GAIN = 1 / 8  # RFC 6298


class PingPeer(msgspec.Struct, frozen=True):
    """Send a Ping with this `seq`."""

    peer: NodeId
    seq: int


class SendPingReqs(msgspec.Struct, frozen=True):
    """Send each helper a PingReq with this `seq`."""

    peer: NodeId
    seq: int
    helpers: tuple[NodeId, ...]


class ProbeFailed(msgspec.Struct, frozen=True):
    """No Ack came in time, directly or through a helper."""

    peer: NodeId
    waited_s: float
    helpers: tuple[NodeId, ...]


class SendNack(msgspec.Struct, frozen=True):
    """Send a Nack: the member that this node pinged for `requester` has not replied yet."""

    requester: NodeId
    seq: int


ProbeEvent = PingPeer | SendPingReqs | ProbeFailed | SendNack


class ForwardAck(msgspec.Struct, frozen=True):
    """An indirect probe that this node makes as a helper. The target's Ack goes to `requester`, numbered `seq`."""

    requester: NodeId
    seq: int
    target: NodeId
    nack_at: float  # when to send a Nack; infinite once it was sent
    expires: float


class _Probe(msgspec.Struct):
    """A probe in flight.

    An Ack ends it in any state. `Prober.tick` moves it through these states:

    1. Extended (`is_extended`), only after `Prober.extend` or under congestion. At `ask_at` the Ping is repeated, and
       the probe becomes direct, with new deadlines.
    2. Direct. At `ask_at` the helpers are asked. After a lost link, the Ping is repeated before that, at `again_at`.
    3. Indirect (`asked`). `ask_at` then times the repetition of the Ping and the PingReqs. At `fail_at` the probe
       fails.

    A failed probe moves to `Prober._failed`, where a late Ack only measures the peer's slowness.
    """

    peer: NodeId
    started: float
    ask_at: float
    fail_at: float
    again_at: float = math.inf  # when the Ping after a lost link is repeated
    asked: bool = False
    is_extended: bool = False  # an extended probe gets a second Ping before it can fail
    helpers: tuple[NodeId, ...] = ()
    nacked: set[NodeId] = msgspec.field(default_factory=set)


class Prober:
    """Schedules one node's probes, and tracks the probes in flight.

    Args:
        awareness: The local health score, which the outcomes of probes update.
        rng: Chooses the probe order, the helpers and the first sequence number. That number is random at each start, so
            that an Ack meant for an earlier process matches no probe.

    Attributes:
        is_large: Whether the cluster is so large that false suspicions can overload it; see `congestion_s`.
        is_plain: Disable repeated Pings and the extra time for slow peers. Only for measuring their benefit.
    """

    def __init__(self, settings: SwimSettings, awareness: LocalHealth, rng: random.Random) -> None:
        self._settings = settings
        self._awareness = awareness
        self._rng = rng
        self._seq = rng.getrandbits(32)
        # the shuffled probe order; `_position` is the index of the next peer
        self._round: list[NodeId] = []
        self._position = 0
        self._watched: dict[NodeId, float | None] = {}  # peer -> smoothed round trip in seconds
        self._rtt_min_s: dict[NodeId, float] = {}
        self._recent_rtts_s: dict[NodeId, tuple[float, ...]] = {}
        # The neighbours of each watched peer, if its Acks name them.
        self._linked: dict[NodeId, tuple[NodeId, ...]] = {}
        # the probes in flight, by sequence number; -1 in a look-up stands for "no probe"
        self._probes: dict[int, _Probe] = {}
        self._probed: dict[NodeId, int] = {}  # peer -> sequence number of its probe in flight
        self._failed: dict[int, tuple[NodeId, float]] = {}  # abandoned probes: their peer and start time
        self._grace_s: dict[NodeId, float] = {}  # grace periods of peers that reply late
        # the Pings that this node has sent as a helper, by sequence number
        self._relays: dict[int, ForwardAck] = {}
        self._next_at = 0.0  # no turn begins earlier
        self._shared_at: dict[NodeId, float] | None = None  # each peer's next turn, while probes are shared
        self._ack_delays_s: collections.deque[float] = collections.deque(maxlen=_RECENT_ACKS)
        self.is_large = self.is_plain = False
        self.probes_count = self.failed_count = self.indirect_count = self.unexpected_count = 0

    def watch(self, peer: NodeId, now: float) -> None:
        """Add a peer to the probe rotation. Idempotent."""
        if peer in self._watched:
            return
        if not self._watched:
            self._next_at = now + self._rng.uniform(0.0, self._settings.probe_interval_s)
        self._watched[peer] = None
        # Insert only in the rest of the round: an earlier insertion would have to shift `_position`.
        self._round.insert(self._rng.randint(self._position, len(self._round)), peer)
        if self._shared_at is not None:
            self._shared_at[peer] = now + self._rng.uniform(0.0, self._round_s(peer))

    def share(self, is_wanted: bool, now: float) -> None:
        """Turn shared probes on or off. They need a few watched peers that also watch this node."""
        if not is_wanted or len(self._watched) > _SHARING_MAX:
            self._shared_at = None
        elif self._shared_at is None:
            self._shared_at = {peer: now + self._rng.uniform(0.0, self._round_s(peer)) for peer in self._watched}

    def on_ping(self, sender: NodeId, now: float) -> None:
        """Count a neighbour's probe as this node's turn, once its round trip and its helpers are known."""
        if self._shared_at is not None and sender in self._linked:
            # probe before it does
            self._shared_at[sender] = now + self._round_s(sender) - self._settings.ack_timeout_s / 2

    def unwatch(self, peer: NodeId) -> None:
        """Remove a peer from the rotation, and cancel its probe in flight. Idempotent."""
        self.remove_from_rotation(peer)
        self.cancel(peer)
        self._grace_s.pop(peer, None)

    def remove_from_rotation(self, *peers: NodeId) -> None:
        """Remove peers from the rotation, but let their probes in flight finish. Idempotent."""
        if not (gone := {peer for peer in peers if peer in self._watched}):
            return
        self._position -= len(gone.intersection(self._round[: self._position]))
        self._round = [peer for peer in self._round if peer not in gone]
        for peer in gone:
            del self._watched[peer]
            self._linked.pop(peer, None)
            self._rtt_min_s.pop(peer, None)
            self._recent_rtts_s.pop(peer, None)
            if self._shared_at is not None:
                del self._shared_at[peer]

    def cancel_if_direct(self, peer: NodeId) -> None:
        """Cancel a peer's probe, unless it has already asked helpers or follows a lost link."""
        probe = self._probes.get(self._probed.get(peer, -1))
        if probe is not None and not probe.asked and probe.again_at == math.inf:
            self.cancel(peer)

    @property
    def watched(self) -> list[NodeId]:
        """Return the peers that are probed."""
        return list(self._watched)

    def on_neighbours(self, peer: NodeId, neighbours: tuple[NodeId, ...]) -> None:
        """Record a peer's neighbours. They are the helpers for its indirect probes."""
        if peer in self._watched:
            self._linked[peer] = neighbours

    def rtt_s(self, peer: NodeId) -> float | None:
        """Smoothed round trip of direct probes, seconds."""
        return self._watched.get(peer)

    def least_rtt_s(self, peer: NodeId) -> float | None:
        """Shortest round trip of direct probes, seconds. It excludes the time that busy processes wait for a core."""
        return self._rtt_min_s.get(peer)

    def steady_rtt_s(self, peer: NodeId) -> float:
        """Return the shortest of the latest round trips, which no single pause raises; 0 while there are too few."""
        samples = self._recent_rtts_s.get(peer, ())
        return min(samples) if len(samples) == _RECENT_SAMPLES else 0.0

    def is_probing(self, peer: NodeId) -> bool:
        """Return whether a probe of the peer waits for its Ack."""
        return peer in self._probed

    def congestion_s(self) -> float:
        """Return the extra seconds for every probe. They are 0 unless most recent replies were slow."""
        if not self.is_large or self.is_plain or not self._ack_delays_s:
            return 0.0
        median_s, interval_s = sorted(self._ack_delays_s)[len(self._ack_delays_s) // 2], self._settings.probe_interval_s
        return max(0.0, min(_CONGESTION_FACTOR * median_s - interval_s, _CONGESTION_INTERVALS * interval_s))

    def probe_now(self, peer: NodeId, now: float) -> list[ProbeEvent]:
        """Probe any peer out of turn. If a probe is in flight, repeat its Ping, which may have been lost."""
        seq = self._probed.get(peer)
        return [self._start(peer, now) if seq is None else PingPeer(peer, seq)]

    def next_seq(self) -> int:
        """Return a sequence number that no other Ping of this node has."""
        self._seq += 1
        return self._seq

    def on_link_lost(self, peer: NodeId, now: float) -> list[ProbeEvent]:
        """Probe at once, and repeat the Ping with exponential backoff until helpers are asked.

        A dying process may accept the first dial and then drop it. Only a further dial meets the refusal.
        """
        events = self.probe_now(peer, now)
        if not (probe := self._probes[self._probed[peer]]).asked:
            probe.again_at = now + self._settings.probe_interval_s
        return events

    def on_any_message(self, peer: NodeId, now: float) -> None:
        """End an extended probe of a peer that has sent any message.

        A live peer may never send the Ack: a seed, for example, ignores the Pings of a waiting joiner.
        """
        probe = self._probes.get(self._probed.get(peer, -1))
        if probe is not None and probe.is_extended and now - probe.started > self._settings.probe_interval_s:
            self._give_up(self._probed[peer], now)

    def on_refused(self, peer: NodeId) -> None:
        """Stop repeating the Ping of a peer whose endpoint has refused the connection."""
        if probe := self._probes.get(self._probed.get(peer, -1)):
            probe.again_at, probe.is_extended = math.inf, False

    def direct_failed(self, peer: NodeId, now: float) -> list[ProbeEvent]:
        """Ask the helpers at once, because a direct Ping would not get through."""
        if peer not in self._probed:
            self._start(peer, now)
        probe = self._probes[self._probed[peer]]
        return self._probe_indirectly(self._probed[peer], probe, now) if not probe.asked else []

    def on_ping_req(self, requester: NodeId, seq: int, target: NodeId, now: float) -> list[ProbeEvent]:
        """Act as a helper for a PingReq: ping its target for the requester."""
        if len(self._relays) >= _RELAYS_MAX:
            return []
        self._seq += 1
        settings = self._settings
        # The requester began one ack timeout ago, and waits for the rest of its interval. Allow the Ack half of that.
        nack_at = now + (settings.probe_interval_s - settings.ack_timeout_s) / 2
        self._relays[self._seq] = ForwardAck(requester, seq, target, nack_at, now + settings.probe_interval_s)
        return [PingPeer(target, self._seq)]

    def on_ack(self, sender: NodeId, seq: int, now: float) -> ForwardAck | None:
        """Process an Ack. If this node was a helper, return the indirect probe whose requester must get the Ack."""
        relay = self._relays.get(seq)
        if relay is not None and relay.target == sender:
            del self._relays[seq]
            return relay
        probe = self._probes.get(seq)
        if probe is None or (sender != probe.peer and sender not in probe.helpers):
            self.unexpected_count += 1
            # a late Ack of an abandoned probe still shows how slow its peer is
            peer, started = self._failed.get(seq, (None, 0.0))
            if peer == sender:
                del self._failed[seq]
                self._ack_delays_s.append(now - started)
                self._update_grace(sender, now - started)
            return None
        if sender == probe.peer:
            self._ack_delays_s.append(now - probe.started)
            self._measure(sender, now - probe.started)
            self._update_grace(sender, now - probe.started)
        self._awareness.on_probe_succeeded()
        self.cancel(probe.peer)
        return None

    def on_nack(self, sender: NodeId, seq: int) -> None:
        """Record that a helper has got no Ack either."""
        probe = self._probes.get(seq)
        if probe is None or sender not in probe.helpers:
            self.unexpected_count += 1
        else:
            probe.nacked.add(sender)

    def on_refuted(self, peer: NodeId) -> None:
        """Record that a peer has refuted an accusation. It is slow, so lengthen its grace period."""
        self._update_grace(peer, max(self._settings.probe_interval_s, 2.0 * self._grace_s.get(peer, 0.0)))

    def tick(self, now: float) -> list[ProbeEvent]:
        """Advance all timers, and return the events that are due."""
        events: list[ProbeEvent] = []
        for seq, probe in list(self._probes.items()):
            late_s = now - probe.ask_at
            if late_s >= 0.0 and probe.is_extended:  # its Ping may have been lost, and its link closed since
                probe.is_extended = False
                probe.ask_at, probe.fail_at = self._deadlines(probe.peer, now)
                events.append(PingPeer(probe.peer, seq))
            # helpers are asked before the probe can fail, even if this tick comes after `fail_at`
            elif late_s >= 0.0 and not probe.asked and (ping_reqs := self._probe_indirectly(seq, probe, now)):
                events += ping_reqs
                probe.fail_at += late_s  # this node's own lag must not count against the helpers
            elif now >= probe.fail_at:
                self.failed_count += 1
                self._awareness.on_probe_failed(len(probe.helpers), len(probe.nacked))
                self._give_up(seq, now)
                events.append(ProbeFailed(probe.peer, now - probe.started, probe.helpers))
            # repeat the Ping and the PingReqs of a prolonged probe
            elif now >= probe.ask_at:
                if probe.asked:
                    events.append(PingPeer(probe.peer, seq))
                events.extend(self._probe_indirectly(seq, probe, now))
            elif now >= probe.again_at:
                probe.again_at = now + max(now - probe.started, self._settings.probe_interval_s)
                events.append(PingPeer(probe.peer, seq))
        for seq in [seq for seq, relay in self._relays.items() if now >= relay.expires]:
            del self._relays[seq]
        for seq, relay in self._relays.items():
            if now >= relay.nack_at:
                self._relays[seq] = msgspec.structs.replace(relay, nack_at=math.inf)
                events.append(SendNack(relay.requester, relay.seq))
        # `_take_turn` advances the schedule, even if that peer has a probe in flight
        if now >= self._turn_at() and (peer := self._take_turn(now)) not in self._probed:
            events.append(self._start(peer, now))
        return events

    def next_deadline(self) -> float | None:
        due = self._turn_at()
        for probe in self._probes.values():
            due = min(due, probe.ask_at, probe.fail_at, probe.again_at)
        if self._relays:  # all have the same timeouts, so the oldest is due first
            nack_at = next((it.nack_at for it in self._relays.values() if it.nack_at != math.inf), math.inf)
            due = min(due, next(iter(self._relays.values())).expires, nack_at)
        return None if due == math.inf else due

    def restart_probes(self, now: float) -> list[ProbeEvent]:
        """Restart the probes in flight after a long stall of this node. Their messages were lost with the links."""
        peers = list(self._probed)
        self._probes.clear()
        self._probed.clear()
        self._relays.clear()
        return [self._start(peer, now) for peer in peers]

    def skip_turn(self, now: float) -> None:
        """Begin no probe in this interval."""
        self._next_at = now + self._settings.probe_interval_s

    def postpone(self, lag_s: float) -> None:
        """Postpone the deadlines after this node ran late. No peer is at fault for that time."""
        for probe in self._probes.values():
            probe.ask_at += lag_s
            probe.fail_at += lag_s
            probe.again_at += lag_s
        self._relays = {
            seq: msgspec.structs.replace(relay, nack_at=relay.nack_at + lag_s, expires=relay.expires + lag_s)
            for seq, relay in self._relays.items()
        }

    def extend(self, now: float, latest_s: float, is_exempt: Callable[[NodeId], bool] = lambda peer: False) -> None:
        """Give each overdue probe another interval, until it is `latest_s` old or its peer `is_exempt`.

        No helper is asked meanwhile.
        """
        for probe in self._probes.values():
            overdue_s = now - min(probe.ask_at, probe.fail_at)
            if overdue_s >= 0.0 and now - probe.started < latest_s and not probe.asked and not is_exempt(probe.peer):
                probe.ask_at += overdue_s + self._settings.probe_interval_s
                probe.fail_at += overdue_s + self._settings.probe_interval_s
                probe.is_extended = True

    def _turn_at(self) -> float:
        if self._shared_at:
            return max(self._next_at, min(self._shared_at.values()))
        return self._next_at if self._watched else math.inf

    def _take_turn(self, now: float) -> NodeId:
        if shared_at := self._shared_at:
            peer = min(shared_at, key=shared_at.__getitem__)
            shared_at[peer] = now + self._round_s(peer)
            return peer
        interval_s = self._settings.probe_interval_s * self._awareness.multiplier
        self._next_at += interval_s
        if self._next_at <= now:  # missed intervals are not made up for
            self._next_at = now + interval_s
        return self._next_peer()

    def _round_s(self, peer: NodeId) -> float:
        """Return one interval for each of the peer's other neighbours, and at most this node's own round."""
        turns = min(len(self._watched), len(self._linked.get(peer) or self._watched))
        return turns * self._settings.probe_interval_s * self._awareness.multiplier

    def _next_peer(self) -> NodeId:
        if self._position >= len(self._round):
            last = self._round[-1]
            self._rng.shuffle(self._round)
            if self._round[0] == last:  # never probe one peer twice in a row; two peers simply alternate
                self._round[0], self._round[-1] = self._round[-1], self._round[0]
            self._position = 0
        self._position += 1
        return self._round[self._position - 1]

    def _start(self, peer: NodeId, now: float) -> PingPeer:
        self.probes_count += 1
        self._seq += 1
        self._probes[self._seq] = _Probe(peer, now, *self._deadlines(peer, now), is_extended=self.congestion_s() > 0.0)
        self._probed[peer] = self._seq
        return PingPeer(peer, self._seq)

    def _deadlines(self, peer: NodeId, now: float) -> tuple[float, float]:
        """Return when a Ping that is sent now needs helpers, and when it has failed."""
        settings, multiplier = self._settings, self._awareness.multiplier
        grace_s = self._grace_s.get(peer, 0.0)
        # a peer outside the rotation may need a dial, which is estimated from the slowest watched peer
        if peer not in self._watched and not self.is_plain:
            dial_s = _DIAL_ROUND_TRIPS * max(filter(None, self._watched.values()), default=0.0)
            grace_s = max(grace_s, min(dial_s, _GRACE_INTERVALS_MAX * settings.probe_interval_s))
        from_at = now + grace_s + self.congestion_s()
        return from_at + settings.ack_timeout_s * multiplier, from_at + settings.probe_interval_s * multiplier

    def _probe_indirectly(self, seq: int, probe: _Probe, now: float) -> list[ProbeEvent]:
        """Start or repeat the indirect probe. The helpers are chosen once."""
        probe.ask_at = now + self._settings.probe_interval_s if not self.is_plain else math.inf
        probe.again_at = math.inf
        if not probe.asked:
            probe.asked = True
            others = [peer for peer in self._linked.get(probe.peer, self._watched) if peer != probe.peer]
            probe.helpers = tuple(self._rng.sample(others, min(self._settings.indirect_count, len(others))))
            self.indirect_count += bool(probe.helpers)
        return [SendPingReqs(probe.peer, seq, probe.helpers)] if probe.helpers else []

    def _measure(self, peer: NodeId, sample_s: float) -> None:
        if peer not in self._watched:
            return
        self._rtt_min_s[peer] = min(sample_s, self._rtt_min_s.get(peer, sample_s))
        self._recent_rtts_s[peer] = (*self._recent_rtts_s.get(peer, ()), sample_s)[-_RECENT_SAMPLES:]
        smoothed = self._watched.get(peer)
        self._watched[peer] = sample_s if smoothed is None else smoothed + _RTT_GAIN * (sample_s - smoothed)

    def _update_grace(self, peer: NodeId, took_s: float) -> None:
        """Set a peer's grace period to the duration of its last reply. As the peer recovers, the period halves."""
        grace_s = max(took_s, self._grace_s.get(peer, 0.0) / 2)
        if self.is_plain or grace_s < self._settings.ack_timeout_s / 2:
            self._grace_s.pop(peer, None)
        else:
            self._grace_s[peer] = min(grace_s, _GRACE_INTERVALS_MAX * self._settings.probe_interval_s)

    def _give_up(self, seq: int, now: float) -> None:
        """End a probe, and remember it so that a late Ack can still be matched."""
        probe = self._probes[seq]
        self.cancel(probe.peer)
        self._forget_failed(now)
        self._failed[seq] = (probe.peer, probe.started)

    def _forget_failed(self, now: float) -> None:
        while self._failed:
            seq, (_, started) = next(iter(self._failed.items()))
            if len(self._failed) < _FAILED_MAX and now - started < _FAILED_S_MAX:
                return
            del self._failed[seq]

    def cancel(self, peer: NodeId) -> None:
        """Cancel a peer's probe in flight, if there is one."""
        seq = self._probed.pop(peer, None)
        if seq is not None:
            del self._probes[seq]
