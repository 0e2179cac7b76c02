"""Detection of a network cut: many members become unreachable at the same moment.

SWIM finds silent members one by one, and each failed probe makes the prober doubt itself
(`fdn.topologies.swim.awareness`). That suits a slow member, but makes a healthy one behind a cut wait for a minute.

TCP distinguishes the two. The kernel of a stopped or starved process still acknowledges packets and accepts
connections. Behind a cut it does not, and the driver reports such a member's *host* as *silent*.

When the probe of a neighbour fails and its host is silent, the prober starts a *sweep*:

1. It pings all members at once. Its accusation of that neighbour goes with each Ping, and ends in `SWEEPING`. Members
   that learn of such an accusation start no sweep for a while, so a cut costs only a few sweeps.
2. After the acknowledgement timeout, members that have replied ping the remaining members for it,
   non-neighbours included.
3. After one probe interval, it suspects all members that have not replied and whose hosts are silent.
4. It keeps pinging them. After `suspicion_multiplier` intervals, it declares them dead.
5. One interval later, it repeats its notice of the verdicts. The overlay's repair may have closed a link that held it.

Step 4 omits the factor log n of the suspicion timeout. That factor pays for gossip, and a sweep reaches each member
directly. The following rules keep a sweep from causing false deaths:

- A sweep accuses no member whose host responds.
- Step 3 needs a quarter of the cluster on this node's side. A smaller group is probably itself the fault. While
  enough hosts respond, the sweep waits for the replies of their members.
- Step 4 needs a quarter of the cluster on the other side. A smaller group keeps the ordinary suspicion timeout.
- If a member proves alive while its host is still silent, some path joins the sides. The sweep then accuses no further.
- `Swim` cancels a sweep when many members join or refute.
- `Swim` pauses a sweep when this node stalls, or its machine is starved. The interrupted interval does not count. It
  begins again afterwards, with new Pings.

A sweep waits out a delay instead of ending, because no other member would repeat it: they have learned of it, and its
suspects are already accused.

Each member that gets a sweep's verdicts expects that the other side declares it dead too. It refutes that verdict *in
advance*, by raising its incarnation during the cut. When the cut ends, one push-pull then revives all members of a
side. Otherwise each side would first suspect its own members, and wait for each of their refutations.
"""

import itertools
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Final

import msgspec

from fdn.topologies.identity import NodeId
from fdn.topologies.swim.messages import Status
from fdn.topologies.swim.probe import PingPeer, SendPingReqs
from fdn.topologies.swim.settings import SwimSettings

__all__ = ("CUT_OFF", "SWEEPING", "AdvanceRefutation", "CutDetector", "CutFound")

SWEEPING: Final = "; its host is silent"  # suffix of the reason of the accusation that starts a sweep
CUT_OFF: Final = "cut off"  # prefix of the reason of a sweep's accusations
_SIDE_MEMBERS_MIN: Final = 2
_SIDE_SHARE_MIN: Final = 0.25
_COOLDOWN_INTERVALS: Final = 10.0  # least time from any member's sweep to this node's next
# how long a delayed sweep may last, and how long a former neighbour's failed probe may still start one
_DELAY_INTERVALS_MAX: Final = 30.0
_REFUTATION_INTERVALS: Final = 2.0  # from the verdicts to the refutation in advance; the members are busy until then
# TCP retransmits within this time, and a dial lasts longer. So the state of a connection is most telling then.
_HOST_CHECK_S: Final = 1.0


class CutFound(msgspec.Struct, frozen=True):
    """Accuse the `silent` members with this status, and notify the `others`. A repeat only notifies them again."""

    status: Status
    silent: tuple[NodeId, ...]
    others: tuple[NodeId, ...]
    is_repeat: bool = False


class _Sweep:
    """One sweep in progress. Each time is infinite once its step is done."""

    def __init__(self, seqs: Mapping[NodeId, int], settings: SwimSettings, now: float) -> None:
        self.members = tuple(seqs)
        self.silent = dict(seqs)  # the members without any sign of life, and the sequence numbers of their Pings
        self.replied: list[NodeId] = []
        self.is_bridged = False  # whether a member behind a silent host has proved alive
        self.intervals = 0  # completed probe intervals
        self.expires_at = now + (settings.suspicion_multiplier + _DELAY_INTERVALS_MAX) * settings.probe_interval_s
        self.begin_interval(settings, now)

    def begin_interval(self, settings: SwimSettings, now: float) -> None:
        """Schedule the steps that follow the first Pings, or the first Pings after a pause."""
        self.resumes_at = math.inf
        self.helpers_at = math.inf if self.intervals else now + settings.ack_timeout_s
        self.check_at = now + _HOST_CHECK_S
        self.interval_ends_at = now + settings.probe_interval_s

    def pause(self, until: float) -> None:
        self.resumes_at = until
        self.helpers_at = self.check_at = self.interval_ends_at = math.inf

    def pings(self) -> list[PingPeer]:
        """Return a Ping for each silent member. It carries any suspicion, which is refuted once the cut ends."""
        return [PingPeer(peer, seq) for peer, seq in self.silent.items()]

    def is_side(self, count: int) -> bool:
        """Return whether this many members are enough for one side of a cut."""
        return _is_side(count, len(self.members) + 1)

    def awaits_replies(self) -> bool:
        """Return whether step 3 lacks only the replies of slow members, whose hosts respond."""
        if self.is_bridged or len(self.silent) < _SIDE_MEMBERS_MIN:
            return False
        responding = len(self.members) - len(self.silent)
        return self.is_side(responding + 1) and not self.is_side(len(self.replied) + 1)


class CutDetector:
    """Runs this node's sweeps.

    Args:
        is_host_silent: Returns whether TCP gets no response from a member's host just now.
    """

    def __init__(self, settings: SwimSettings, is_host_silent: Callable[[NodeId], bool]) -> None:
        self._settings = settings
        self._is_host_silent = is_host_silent
        self._sweep: _Sweep | None = None
        self._targets: dict[int, NodeId] = {}  # the members of the latest sweep, by sequence number
        self._cooldown_until = -math.inf
        self._repeat: list[CutFound] = []  # the latest verdicts, until `_repeat_at`
        self._repeat_at = math.inf
        self._neighbour_until: dict[NodeId, float] = {}  # former neighbours, and until when they count as neighbours

    def on_neighbours_lost(self, peers: Iterable[NodeId], now: float) -> None:
        """Remember neighbours lost during starvation. The overlay may replace them all before a sweep can start."""
        self._neighbour_until = {peer: until for peer, until in self._neighbour_until.items() if now < until}
        self._neighbour_until |= dict.fromkeys(peers, now + _DELAY_INTERVALS_MAX * self._settings.probe_interval_s)

    def was_neighbour(self, peer: NodeId, now: float) -> bool:
        """Return whether a member has recently been passed to `on_neighbours_lost`."""
        return now < self._neighbour_until.get(peer, -math.inf)

    def is_sweep_due(self, peer: NodeId, now: float) -> bool:
        """Return whether the failed probe of this neighbour calls for a sweep."""
        return self._sweep is None and now >= self._cooldown_until and self._is_host_silent(peer)

    def start(self, seqs: Mapping[NodeId, int], now: float) -> None:
        """Start a sweep. The caller sends each member a Ping with its sequence number in `seqs`."""
        self._sweep = _Sweep(seqs, self._settings, now)
        self._targets = {seq: peer for peer, seq in seqs.items()}

    def cancel(self) -> None:
        """End the sweep, if there is one. Its suspects keep their ordinary suspicion timeouts."""
        self._sweep = None

    def pause(self, now: float) -> None:
        """Interrupt the sweep, if there is one, for one acknowledgement timeout. The caller may extend the pause."""
        if self._sweep is not None:
            self._sweep.pause(until=now + self._settings.ack_timeout_s)
        if self._sweep is not None and now >= self._sweep.expires_at:
            self.cancel()

    def on_announced(self, now: float) -> None:
        """Record that some member, which may be this node, has started a sweep."""
        self._cooldown_until = now + _COOLDOWN_INTERVALS * self._settings.probe_interval_s

    def is_announced(self, now: float) -> bool:
        """Return whether some member's sweep may still be running, even after its pauses."""
        return now < self._cooldown_until + _DELAY_INTERVALS_MAX * self._settings.probe_interval_s

    def owns(self, seq: int) -> bool:
        """Return whether a sequence number belongs to a sweep, and not to an ordinary probe."""
        return seq in self._targets

    def on_ack(self, sender: NodeId, seq: int) -> None:
        """Process an Ack for which `owns` is true. It comes from the Ping's target, or through a helper."""
        if (sweep := self._sweep) is None:
            return
        target = self._targets[seq]
        if sender == target and target not in sweep.replied:
            sweep.replied.append(target)
        self._acquit(sweep, target)

    def on_alive(self, peer: NodeId) -> None:
        """Record that a member has sent any message, or has refuted an accusation."""
        # In the first interval, a member's message may just overtake this node's dial.
        if self._sweep is not None and self._sweep.intervals:
            self._acquit(self._sweep, peer)

    def next_deadline(self) -> float:
        """Return when `tick` is due; infinite without a sweep or a repeat."""
        if (sweep := self._sweep) is None:
            return self._repeat_at
        return min(sweep.resumes_at, sweep.helpers_at, sweep.check_at, sweep.interval_ends_at)

    def tick(self, now: float) -> list[PingPeer | SendPingReqs | CutFound]:
        """Return the events of the steps that are due."""
        events: list[PingPeer | SendPingReqs | CutFound] = []
        if now >= self._repeat_at:
            events += self._repeat
            self._repeat, self._repeat_at = [], math.inf
        if (sweep := self._sweep) is None:
            return events
        if now >= sweep.resumes_at:
            sweep.begin_interval(self._settings, now)
            events += sweep.pings()
        if now >= sweep.helpers_at:
            sweep.helpers_at = math.inf
            count = min(self._settings.indirect_count, len(sweep.replied))
            helpers = itertools.cycle(sweep.replied)  # in turns, so that a single bridge is among them
            for peer, seq in sweep.silent.items():
                events.append(SendPingReqs(peer, seq, tuple(itertools.islice(helpers, count))))
        if now >= min(sweep.check_at, sweep.interval_ends_at):
            sweep.check_at = math.inf
            sweep.silent = {peer: seq for peer, seq in sweep.silent.items() if self._is_host_silent(peer)}
        if now >= sweep.interval_ends_at:
            events += self._end_interval(sweep, now)
        return events

    def _acquit(self, sweep: _Sweep, peer: NodeId) -> None:
        if sweep.silent.pop(peer, None) is not None and self._is_host_silent(peer):
            sweep.is_bridged = True

    def _end_interval(self, sweep: _Sweep, now: float) -> list[PingPeer | CutFound]:
        if not sweep.intervals and sweep.awaits_replies():
            self.pause(now)
            return []
        sweep.intervals += 1
        sweep.interval_ends_at += self._settings.probe_interval_s
        silent = tuple(sweep.silent)
        others = tuple(peer for peer in sweep.members if peer not in sweep.silent)
        events: list[PingPeer | CutFound] = []
        if sweep.intervals == 1:
            if sweep.is_bridged or len(silent) < _SIDE_MEMBERS_MIN or not sweep.is_side(len(sweep.replied) + 1):
                self.cancel()
                return []
            events.append(CutFound(Status.SUSPECT, silent, others))
        elif sweep.intervals >= self._settings.suspicion_multiplier:
            self.cancel()
            if sweep.is_bridged or not sweep.is_side(len(silent)):
                return []
            self._repeat = [CutFound(Status.DEAD, silent, others, is_repeat=True)]
            self._repeat_at = now + self._settings.probe_interval_s
            return [CutFound(Status.DEAD, silent, others)]
        return [*events, *sweep.pings()]


class AdvanceRefutation:
    """Decides when this node refutes in advance: shortly after a cut has cost its side a quarter of the cluster.

    A smaller lost group runs no sweep of its own, and so declares nobody dead for a long time. In all methods, `size`
    is the current number of live members, including this node.

    Attributes:
        due_at: When to call `take`; infinite while no refutation is pending.
        arrive_until: Until when the refutations of this side's other members are expected.
    """

    def __init__(self, settings: SwimSettings) -> None:
        self._delay_s = _REFUTATION_INTERVALS * settings.probe_interval_s
        self._size_before = 0
        self.due_at = math.inf
        self.arrive_until = -math.inf

    def on_suspicion(self, size: int) -> None:
        """Remember the cluster's size. A cut's first suspects may die by their own timers, before a sweep's verdict."""
        if self.due_at == math.inf:
            self._size_before = size

    def on_verdict(self, size: int, now: float) -> None:
        """Record that a member behind a cut has just been declared dead."""
        if self.due_at == math.inf:
            self._size_before = max(self._size_before, size + 1)
            self.due_at = now + self._delay_s
            self.arrive_until = self.due_at + self._delay_s

    def take(self, size: int) -> bool:
        """End the wait, and return whether enough members are still lost for a refutation."""
        size_before, self._size_before = self._size_before, size
        self.due_at = math.inf
        return _is_side(size_before - size, size_before)


def _is_side(count: int, cluster_size: int) -> bool:
    return count >= max(_SIDE_MEMBERS_MIN, _SIDE_SHARE_MIN * cluster_size)
