"""The node part that sends this node's black box to two neighbours, and keeps the boxes of other nodes.

A *box* is a snapshot of a node's memory curve, busy stacks and notable spans. It survives the node's death in its
neighbours' memory, where `fdn why` reads it. The part runs on the control plane, so a box also shows a user's loop that
is stuck.
"""

import asyncio
import collections
import math
import os
import resource
import sys
import threading
import weakref
from typing import Any, Final, NamedTuple

import msgspec

from fdn.messages.spans import trace_id_of
from fdn.metrics.interpreter_pauses import thread_times
from fdn.runtime.control.cluster_query import ClusterQuery, gather
from fdn.runtime.control.request_fields import read
from fdn.runtime.diagnostics.folded_stacks import FoldedStack, folded_stacks
from fdn.runtime.parts.part import Part
from fdn.scopes.background import cancel
from fdn.topologies.identity import NodeId

__all__ = ("BlackBoxPart",)

_PROTOCOL: Final = "fdn.blackbox"
_MEMORY_STEP: Final = 5  # intervals between two retained points of the memory curve
_JOIN_STORM_STEP: Final = 30  # intervals between two boxes during a join storm, when all members are slow
_REFRESH_STEP: Final = 30  # intervals between two boxes while nothing changes
_SLACK_SHARE: Final = 0.5  # of an interval: how long an idle node's tick may wait for another timer's wake-up
_MEMORY_POINTS: Final = 30
_TASKS_MAX: Final = 200
_STACKS_MAX: Final = 16
_FRAMES_MAX: Final = 8
_OWN_THREADS: Final = ("fdn-control-", "zmq-watch")  # by name: the threads that wake often, and run no user code


class _StackSample(NamedTuple):
    """A result of `_busy_stacks`, with its loop time and the processor seconds of each thread just before it."""

    at: float
    thread_times: dict[int, float]
    stacks: list[FoldedStack]


_NO_SAMPLE: Final = _StackSample(-math.inf, {}, [])
_recent_stacks: Final = weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _StackSample]()  # by user's loop


class _NotableSpan(msgspec.Struct):
    at: float
    activity: str
    target: str
    duration_ms: float
    trace_id: str
    error: str


class _Box(msgspec.Struct):
    """One snapshot of a node. The receiver fills in `node` and `name`."""

    at: float
    memory: list[tuple[float, int]]  # wall time, resident bytes
    stacks: list[FoldedStack]
    spans: list[_NotableSpan]
    node: str = ""
    name: str = ""
    generation: int = 0


class _BoxQuery(ClusterQuery):
    name: str  # a member's name or node id


class BlackBoxPart(Part):
    """Sends a box when its stacks, spans, memory or recipients have changed, and otherwise every 30th interval."""

    async def start(self) -> None:
        self._settings = self.kernel.settings.section("debug")
        self._boxes: dict[tuple[str, int], bytes] = {}  # by node id and generation, the newest last
        # loop time, resident bytes
        self._memory: collections.deque[tuple[float, int]] = collections.deque(maxlen=_MEMORY_POINTS)
        # a fingerprint of the last box that was sent
        self._sent: object = None
        self._view: object = None  # the view from which the recipients were chosen
        self._recipients: list[str] = []
        self._timer: asyncio.TimerHandle | None = None
        self._ticks = 0
        self._due_at = math.inf  # of the next tick

    def on_ready(self) -> None:
        if self._settings.blackbox_interval_s:
            self._due_at = self.kernel.host.loop.time()
            self.kernel.control.on_tick.append(self._tick_if_due)
            self._tick()

    async def close(self) -> None:
        self._due_at = math.inf
        cancel(self._timer)

    def on_lost(self, node: str, detail: str) -> None:
        if node in self._recipients:  # the box may be lost with the link, or with the recipient's process
            self._sent = None

    def on_message(self, sender: str, protocol: str, body: msgspec.Raw | bytearray) -> None:
        members = self.kernel.control.last_view.members
        if sender not in members or len(body) > self._settings.blackbox_bytes_max:
            return
        try:
            box = msgspec.msgpack.decode(body, type=_Box)
        except ValueError, RecursionError:
            return
        box.node, box.name = sender, members[sender].name
        self._boxes.pop((sender, box.generation), None)
        self._boxes[sender, box.generation] = msgspec.msgpack.encode(box)
        own = [key for key in self._boxes if key[0] == sender]
        if len(own) > 2:  # a node in a crash loop must not evict the boxes of other nodes
            del self._boxes[own[0]]
        elif len(self._boxes) > self._settings.blackboxes_max:
            del self._boxes[next(iter(self._boxes))]

    async def handle_request(self, name: str, payload: Any) -> Any:
        query = read(payload, _BoxQuery)
        # A local query returns the boxes that this node holds. Otherwise this node gathers them from all members.
        if query.local:
            held = (msgspec.msgpack.decode(each, type=_Box) for each in self._boxes.values())
            return [box for box in held if query.name in (box.node, box.name)]
        replies, coverage = await gather(self, name, query, list[_Box])
        members = self.kernel.control.last_view.members.values()
        running = {(member.node, member.generation) for member in members if member.status == "alive"}
        # the newest box of each node id and generation, with the members that hold it
        runs: dict[tuple[str, int], dict[str, Any]] = {}
        copies = [(holder, box) for holder, boxes in replies.items() for box in boxes]
        for holder, box in sorted(copies, key=lambda copy: -copy[1].at):
            run = box.node, box.generation
            runs.setdefault(run, {**msgspec.structs.asdict(box), "running": run in running, "held_by": []})
            if box.at == runs[run]["at"]:
                runs[run]["held_by"].append(holder)
        return {"boxes": list(runs.values()), **coverage}

    def _tick_if_due(self) -> None:
        if self.kernel.host.loop.time() >= self._due_at:
            self._tick()

    def _tick(self) -> None:
        """Send a box if one is due, and schedule the next tick. After a tick without a box, the next one may wait."""
        loop, interval_s = self.kernel.host.loop, max(0.05, self._settings.blackbox_interval_s)
        cancel(self._timer)
        self._due_at = max(self._due_at + interval_s, loop.time() + (1 - _SLACK_SHARE) * interval_s)
        sent = self._sent
        try:
            self._update(self._ticks)
        finally:
            self._ticks += 1
            slack_s = _SLACK_SHARE * interval_s if self._sent is sent else 0.0
            self._timer = loop.call_at(self._due_at + slack_s, self._tick)

    def _update(self, count: int) -> None:
        """Send a box if it differs from the last one. `count` is the number of this tick."""
        kernel = self.kernel
        if count % _JOIN_STORM_STEP and kernel.control.is_join_storm():
            return
        if (view := kernel.control.last_view) is not self._view:
            self._view, self._recipients = view, self._choose_recipients()
        recipients, now, resident = self._recipients, kernel.loop.time(), _resident_bytes()
        memory = [*self._memory, (now, resident)]
        if count % _MEMORY_STEP == 0:
            self._memory.append((now, resident))
        # a machine that lacks processors builds a box only every `_MEMORY_STEP` ticks
        if not recipients or (count % _MEMORY_STEP and kernel.control.is_starved()):
            return
        stacks = _busy_stacks(kernel.loop, age_s_max=self._settings.blackbox_interval_s / 4)
        notable = list(kernel.recorder.spans.notable)
        # memory counts in steps of 4 MiB, and the last element changes every `_REFRESH_STEP` ticks
        fingerprint = recipients, stacks, notable[-1:], resident >> 22, count // _REFRESH_STEP
        if fingerprint == self._sent:
            return
        self._sent = fingerprint
        # `offset_s` converts loop times to wall times. It is read late, because a read can synchronise the clock.
        offset_s = kernel.wall() - now
        curve = [(at + offset_s, size) for at, size in memory]
        box = _Box(now + offset_s, curve, list(stacks), [], generation=kernel.identity.generation)
        # the newest first, so that shortening drops the oldest
        for entry in reversed(notable):
            meter, began, seconds, *_, failure = entry
            rest = round(seconds * 1000, 3), trace_id_of(entry).hex(), failure.type if failure else ""
            box.spans.append(_NotableSpan(began + offset_s, meter.activity, meter.target, *rest))
        # shorten the longer list until the box fits
        while len(body := msgspec.msgpack.encode(box)) > self._settings.blackbox_bytes_max:
            (box.stacks if len(box.stacks) > len(box.spans) else box.spans).pop()
        for node in recipients:
            kernel.control.send_core(NodeId(node), _PROTOCOL, body)  # a neighbour may have only a gossip link

    def _choose_recipients(self) -> list[str]:
        """Return the next two neighbours in the ring of node ids, preferring those on other hosts."""
        members, me = self.kernel.control.last_view.members, self.kernel.identity.node

        def host(node: str) -> str:
            return members[node].endpoints.get("coordination", "").rpartition(":")[0] if node in members else ""

        # A member without a process id runs a version that keeps no boxes.
        able = [it.node for it in members.values() if it.neighbour and it.reachable and it.pid and not it.me]
        own_host = host(me)
        # `node < me` puts the ids after this node's first, and then wraps around
        return sorted(able, key=lambda node: (host(node) == own_host, node < me, node))[:2]


def _busy_stacks(loop: asyncio.AbstractEventLoop, age_s_max: float) -> list[FoldedStack]:
    """Return the busy stacks of this process's threads and of the tasks of `loop`.

    The nodes of one loop share a recent result. Otherwise each of n nodes would walk the threads of all n. A thread
    that has used no processor time has not moved, so a result stands until some thread has run.
    """
    recent = _recent_stacks.get(loop, _NO_SAMPLE)
    if loop.time() - recent.at < age_s_max:
        return recent.stacks
    threads = threading.enumerate()
    own = {it.ident for it in threads if it.name.startswith(_OWN_THREADS)}
    times = thread_times(it for it in threads if it.ident not in own)
    stacks = recent.stacks
    if not times or times != recent.thread_times:
        stacks = [stack for stack in folded_stacks(loop, _TASKS_MAX, own) if not stack.idle][:_STACKS_MAX]
        for stack in stacks:
            del stack.frames[:-_FRAMES_MAX]
    _recent_stacks[loop] = _StackSample(loop.time(), times, stacks)
    return stacks


def _resident_bytes() -> int:
    try:
        with open("/proc/self/statm", "rb", buffering=0) as file:
            return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:  # other systems report only the peak
        # macOS reports bytes, and other systems KiB
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
