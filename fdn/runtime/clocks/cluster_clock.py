"""The cluster clock: a node's estimate of the wall time that the cluster agrees on. All stored times use it.

The node reads the clocks of the *reference nodes*, and follows their median, so one wrong clock among three has no
effect. The references are the voters, and further nodes that may store state; see `fdn.runtime.clocks.cluster_time`. A
reading is a `fdn.node.info` request, bounded by its round trip as in Cristian's algorithm.

The node synchronises when the references change, when a clock steps, and once a minute while the time is being read.
Between two synchronisations it ignores a step of its own wall clock, and extrapolates from the monotonic clock. A
*step* is a sudden change of a machine's wall clock; a *jump* is a sudden change of the cluster's time.

A node that sees no other reference is *alone*, and follows its own wall clock with its steps, in these cases:

- It is the only voter.
- It knows no bootstrapped cluster, and no other current member can hold state.
- It has no confirmed time to keep.

Otherwise it keeps its confirmed time, because the absent references may return.

All clocks are kept as offsets from the monotonic clock, because an offset stays valid while time passes. The cluster's
time is the monotonic clock plus both `_offsets`. They form one tuple, so that any thread reads a consistent pair.
"""

import asyncio
import contextlib
import contextvars
import logging
import math
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import Error
from fdn.runtime.clocks.cluster_time import (
    TOLERANCE_S,
    VOTING,
    ClockReading,
    agreed_offset,
    offset_between,
    references_of,
)
from fdn.runtime.membership.view import Member, View
from fdn.scopes.background import as_future, cancel, start_task, stop_task
from fdn.transports.channel import Channel

if TYPE_CHECKING:
    from fdn.runtime.control.control_plane import ControlPlane
    from fdn.warnings.problems import Problem

__all__ = ("ClusterClock",)

_log = logging.getLogger(__name__)
# The key of a counter in this node's gossiped record. It rises with each clock step, so that the members synchronise
# again.
_RECORD: Final = "clock"
_REQUEST_TIMEOUT_S: Final = 2.0
_RETRY_S: Final = 2.0
_CLOCK_READS: Final = 3
_SYNC_INTERVAL_S: Final = 60.0
_SKEW_S_MAX: Final = 5.0  # a larger difference from the cluster's time is reported as a problem


class ClusterClock:
    """The cluster's time on one node. Any thread may read it; synchronisation runs on the control plane's loop.

    Attributes:
        machine: Returns this machine's wall time, in seconds since 1970.
        is_confirmed: Whether the time rests on more than one clock, or on the clock of the only voter.
        last_stored_at: The last time that the node stored before this start, or 0.
        on_jump: Called on the control plane's loop after the cluster's time has jumped, or was first confirmed.
    """

    _control: "ControlPlane"
    _loop: asyncio.AbstractEventLoop

    def __init__(self, machine: Callable[[], float]) -> None:
        self.machine = machine
        self.is_confirmed = False
        self.last_stored_at = 0.0
        self.on_jump: Callable[[], object] = lambda: None
        self._monotonic: Callable[[], float] | None = None  # None unless the node runs
        self._offsets = (0.0, 0.0)  # (wall clock minus monotonic clock, cluster time minus wall clock)
        self._is_alone = True  # whether the own clock is the only reference
        self._stale_at = math.inf
        # The reference nodes in the latest view, which may include this node.
        self._references: list[Member] = []
        # the state of the references at the last view, to detect a change
        self._seen: object = None
        # The number of steps and jumps so far, which is published under `_RECORD`.
        self._changes = 0
        self._skipped_s = 0.0  # the total that tests have skipped; a skip may fall into a running synchronisation
        self._sync_task: asyncio.Task[None] | None = None
        self._is_due = False

    def now(self) -> float:
        """Return the cluster's time in seconds since 1970. Schedule a synchronisation if one is due."""
        wall = self.machine()
        if (monotonic := self._monotonic) is None:
            return wall + self._offsets[1]
        steady, (own_s, correction_s) = monotonic(), self._offsets
        has_stepped = abs(wall - steady - own_s) > TOLERANCE_S
        # `_stale_at` is the monotonic time after which a reading triggers a synchronisation. It is infinite while one
        # runs.
        if (has_stepped or steady > self._stale_at) and not self._is_due:
            self._is_due = True
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._sync_soon)
        if not has_stepped:
            return wall + correction_s
        # The wall clock has stepped. A node that is its own only reference follows the step; any other ignores it.
        return wall if self._is_alone else steady + own_s + correction_s

    def skip(self, seconds: float) -> None:
        """Account for a test that has moved the clocks of all nodes forward together."""
        self._offsets = self._offsets[0] + seconds, self._offsets[1]
        self._skipped_s += seconds

    def describe(self) -> dict[str, float]:
        """Return the times for `fdn.node.info`."""
        known = {"cluster_time": self.now()} if self.is_confirmed else {"former_time": self.last_stored_at}
        return {"time": self.machine()} | known

    def problems(self, node: str) -> "Iterator[Problem]":
        """Report this machine's clock if it differs from the cluster's time."""
        from fdn.runtime.parts.trends import rough_duration
        from fdn.warnings.problems import Problem

        if abs(ahead_s := self.machine() - self.now()) > _SKEW_S_MAX and abs(self._offsets[1]) > _SKEW_S_MAX:
            side = "ahead of" if ahead_s > 0 else "behind"
            yield Problem(
                kind="clock_wrong",
                subject=node,
                sentence=f"The clock of {node} is {rough_duration(abs(ahead_s))} {side} the cluster's time",
                reason="fdn goes by the other nodes' clocks; synchronise this one, with chrony or systemd-timesyncd",
                look="fdn doctor --all",
                numbers={"ahead_s": round(ahead_s)},
                node=node,
            )

    # -- on the control plane's loop

    def start(self, control: "ControlPlane", monotonic: Callable[[], float]) -> None:
        """Begin to follow the clocks of the reference nodes."""
        self._control = control
        self._loop = asyncio.get_running_loop()
        self._offsets = self._own_offset(monotonic), 0.0
        self._monotonic = monotonic
        control.layers.append(self)
        control.on_tick.append(self._check_for_step)

    async def settle(self) -> None:
        """Wait for the synchronisation with the current members, up to `_REQUEST_TIMEOUT_S`."""
        self.on_view(self._control.view())
        if self._sync_task is not None:
            await asyncio.wait([self._sync_task], timeout=_REQUEST_TIMEOUT_S)

    async def close(self) -> None:
        """Stop synchronising. The time keeps its last correction."""
        self._monotonic = None
        await stop_task(self._sync_task)

    def on_view(self, view: View) -> None:
        """Synchronise again if the reference nodes have changed, or one of their clocks has stepped."""
        references = self._references = references_of(view)
        others = [it for it in references if not it.me]
        seen = [(it.node, it.generation, it.reachable, view.parts.get(it.node, {}).get(_RECORD)) for it in others]
        me = view.members[self._control.node].raft_status
        is_only_voter = me is not None and me.role in VOTING and len(me.voters) == 1
        # whether no other current member can hold state
        is_first = all(it.me or it.status == "left" or it.is_stateless for it in view.members.values())
        is_first &= me is None or not me.cluster_id  # in a bootstrapped cluster, absent reference nodes may return
        self._is_alone = not others and (is_only_voter or is_first or not self.is_confirmed)
        self._confirm(is_only_voter)
        if (seen, self._is_alone) != self._seen:
            self._seen = seen, self._is_alone
            self._sync_soon()

    def on_message(self, sender: str, protocol: str, body: Any) -> bool:
        """Return False: this layer has no protocol of its own."""
        return False

    def on_lost(self, node: str, detail: str) -> None:
        """Ignore a lost connection. The next view reports any change of the references."""

    def _confirm(self, is_confirmed: bool) -> None:
        if is_confirmed and not self.is_confirmed:
            self.is_confirmed = True
            self.on_jump()

    def _check_for_step(self) -> None:
        """Schedule a synchronisation if the wall clock has stepped. `now` does that as a side effect."""
        if self._monotonic is not None and abs(self.machine() - self._monotonic() - self._offsets[0]) > TOLERANCE_S:
            self.now()

    def _sync_soon(self) -> None:
        self._is_due = True
        if self._sync_task is None and self._monotonic is not None:
            work = self._sync_while_due(self._monotonic)
            self._sync_task = start_task(work, self._loop, name="fdn-clock", context=contextvars.Context())

    async def _sync_while_due(self, monotonic: Callable[[], float]) -> None:
        try:
            while self._is_due:
                self._is_due = False
                self._stale_at = math.inf
                is_complete = await self._sync(monotonic)
                # In a huge cluster, most members have no link to a majority, and their retries would swamp one voter.
                may_wait = is_complete or self._control.is_huge()
                self._stale_at = monotonic() + (_SYNC_INTERVAL_S if may_wait else _RETRY_S)
        finally:
            self._sync_task = None

    async def _sync(self, monotonic: Callable[[], float]) -> bool:
        """Read the reference clocks, and adopt the agreed time. Return whether enough references have replied."""
        # `known_s` is the cluster's time and `own_s` the wall clock, both as offsets from the monotonic clock, without
        # skips.
        known_s = sum(self._offsets) - self._skipped_s
        own_s = self._own_offset(monotonic) - self._skipped_s
        if self._is_alone:
            self._adopt_offset(own_s, monotonic)
            return True
        # keep the known time, but rebase it, so that only a further step of the own clock is detected
        self._adopt_offset(known_s, monotonic)
        links, references = self._control.links, self._references
        peers = [it.node for it in references if links.is_open(it.node) or links.is_resting(it.node)]
        former_s = self.last_stored_at - monotonic() - self._skipped_s
        # The own clock counts only if this node is a reference: the list is multiplied by a boolean.
        readings = [ClockReading(own_s, former_s=former_s)] * any(it.me for it in references)
        waiting = {as_future(self._read_clock(node, known_s, monotonic)) for node in peers}
        try:
            # Stop early once there are at least two readings, and a majority agrees.
            while waiting and not (readings[1:] and _is_decided(readings, len(references))):
                done, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
                readings += sorted(filter(None, (it.result() for it in done)), key=lambda it: it.machine_s)
        finally:
            cancel(*waiting)
        if readings:
            offset_s, is_confirmed = agreed_offset(readings, known_s if self.is_confirmed else None)
            self._adopt_offset(offset_s, monotonic)
            self._confirm(is_confirmed)
        return len(readings) == len(references) or _is_decided(readings, len(references))

    async def _read_clock(self, node: str, known_s: float, monotonic: Callable[[], float]) -> ClockReading | None:
        """Request one node's clocks, and return them as offsets. Return None if there is no valid reply."""
        began = monotonic() + self._skipped_s
        # A dial would lengthen the round trip, which bounds the reading's error.
        channel = Channel.GOSSIP if self._control.links.is_resting(node) else Channel.COORDINATION
        try:
            info = await self._control.requests.request(node, "fdn.node.info", None, _REQUEST_TIMEOUT_S, channel)
        except Error:
            return None
        ended = monotonic() + self._skipped_s

        def offset_of(time: object) -> float | None:
            if not isinstance(time, float) or not math.isfinite(time):
                return None
            # The peer read its clock between `began` and `ended`, which bounds the offset on both sides.
            return offset_between(time - ended, time - began, known_s)

        if not isinstance(info, dict) or (machine_s := offset_of(info.get("time"))) is None:
            return None
        return ClockReading(machine_s, offset_of(info.get("cluster_time")), offset_of(info.get("former_time")))

    def _own_offset(self, monotonic: Callable[[], float]) -> float:
        """Return the wall clock's offset. A thread that is preempted between the two clocks would see a step."""
        for _ in range(_CLOCK_READS):
            before, wall, after = monotonic(), self.machine(), monotonic()
            if after - before < TOLERANCE_S / 4:
                break
        return wall - after

    def _adopt_offset(self, offset_s: float, monotonic: Callable[[], float]) -> None:
        """Set the cluster's time to the monotonic clock plus `offset_s`, and announce a step or a jump."""
        own_s = self._own_offset(monotonic)
        correction_s = offset_s + self._skipped_s - own_s
        # A correction within the tolerance becomes 0.
        correction_s *= abs(correction_s) > TOLERANCE_S
        before, self._offsets = self._offsets, (own_s, correction_s)
        has_stepped = abs(own_s - before[0]) > TOLERANCE_S
        has_jumped = abs(own_s + correction_s - sum(before)) > 2 * TOLERANCE_S
        if abs(correction_s) > _SKEW_S_MAX >= abs(before[1]):
            _log.warning("this machine's clock differs from the cluster's time by %+.0f s", -correction_s)
        # Each record costs every member a view, and members follow only the references.
        if (has_stepped or has_jumped) and any(it.me for it in self._references):
            self._changes += 1
            self._control.publish_part(_RECORD, b"%d" % self._changes)
        if has_jumped:
            self.on_jump()


def _is_decided(readings: list[ClockReading], references: int) -> bool:
    """Return whether a majority of the reference clocks agree, so that further replies change nothing."""
    clocks, majority = sorted(it.machine_s for it in readings), references // 2 + 1
    # Slide a window of `majority` readings over the sorted clocks, and compare its two ends.
    return any(high - low <= TOLERANCE_S for low, high in zip(clocks, clocks[majority - 1 :], strict=False))
