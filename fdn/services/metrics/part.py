"""The node part for metrics. It starts with a node that has a data directory, or else at the first query or stop.

It runs on the control plane, so it replies even while user code blocks the user's loop. The data plane's metrics then
keep their last known values. The computation runs on threads.

`_collect` returns *totals*, which count from the start of the process. The history holds *intervals*, which are
differences of totals. Every `DETAIL_S`, `_store` appends the change since `_stored`, and then advances `_stored`,
`_stored_at` and `_stored_number` together.

A query without a period gets the totals. A query with a period adds up:

- The history's intervals up to `_stored_number`. An interval that is appended during the query would otherwise count
  twice.
- The unfinished interval: the current totals less `_stored`.
- The histories that stopped members have handed over to this node, unless the query names its members.
"""

import asyncio
import contextlib
import itertools
import logging
import math
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

import msgspec

from fdn.errors import BadRequest, Overloaded
from fdn.metrics.api import own_readings
from fdn.metrics.query import READ, MetricSeries, MetricsQuery, MetricsResult
from fdn.metrics.readings import Labels, MetricValues, Readings, accumulate, readings_delta
from fdn.metrics.settings import MetricsSettings
from fdn.parts import PARTS, PartOf
from fdn.runtime.control.request_fields import bounded, read
from fdn.runtime.loops.loop_reading import LoopReading
from fdn.runtime.loops.loop_sleep import sleep_on
from fdn.runtime.membership.view import NodeState, View
from fdn.runtime.parts.part import Part
from fdn.scopes.background import start_task, stop_task
from fdn.services.metrics.builtin_metrics import (
    ChannelTotals,
    client_readings,
    control_readings,
    data_readings,
    recorded_readings,
    relabel_totals,
)
from fdn.services.metrics.departed_members import ADOPT, KEPT_S, DepartedHistories, DepartedHistory, newest_within
from fdn.services.metrics.history import DETAIL_S, MetricsHistory
from fdn.services.metrics.process import PROCESS_METRICS, process_readings
from fdn.services.metrics.query_evaluation import MetricsInterval, SeriesMerger, select
from fdn.transports.offload import offload
from fdn.values.redaction import redacted

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("MetricsPart",)

_log = logging.getLogger(__name__)
_T = TypeVar("_T")
_Packed: TypeAlias = dict[str, MetricValues | bytes]
_LOOP_TIMEOUT_S: Final = 1.0  # wait for the user's loop; after it, the data plane's last known values are reported
# the longest wait for the parts' `measure`
_REPORTS_S: Final = 0.05  # the wait for the clients' reports; a later one counts in the next reading
_MEASURE_S: Final = 0.125
_STALE_S: Final = 3.0
_TICK_LATE_S: Final = 2.0
_READS_MAX: Final = 256
_SERVICES_REMEMBERED_MAX: Final = 10_000
_HAND_OVER_BYTES_MAX: Final = 2**18
_HAND_OVER_S: Final = 0.5
_RESTARTS: Final = "fdn_node_restarts_total"
_BOOTS: Final = "fdn_node_boots"


class MetricsPart(Part):
    """Collects this node's metrics, keeps their history, and runs queries over the cluster."""

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        self._settings: MetricsSettings = kernel.settings.section("metrics")
        self._channels = ChannelTotals()
        # the data plane's last known metrics
        self._data: Readings = {}
        self._backlogs: dict[str, int] = {}  # of clients, by name
        # the data plane's last known statistics of its listeners, and of its links
        self._data_listeners: dict[str, Any] = {}
        self._data_links: dict[str, Any] = {}
        self._reading = LoopReading(kernel.loop, self._read_data_plane)
        self._samples_problems = False
        # the service names seen so far, so that `_labels_of` also knows a service that has gone
        self._services: Collection[str] = ()
        self._history: MetricsHistory | None = None
        self._departed = DepartedHistories(self._settings.history_bytes_max // 8, self._settings.history_s)
        self._predecessors: set[str] = set()  # ids of earlier members with this node's name
        self._counted_boots = 0  # the boot count in the history's last interval before this start
        self._stored: _Packed = {}  # the totals at the end of the history's last interval
        # the loop time at which that interval ended
        self._stored_at = kernel.started_at
        self._stored_number = 0
        self._storing = asyncio.Lock()
        self._started_at = kernel.wall() - (kernel.loop.time() - kernel.started_at)
        self._collecting = asyncio.Lock()
        # limits the evaluations and merges that run at once
        self._selecting = asyncio.Semaphore(2)
        self._reads = 0
        self._ticks: asyncio.Task[None] | None = None

    async def start(self) -> None:
        if self._settings.history_bytes_max:
            data_dir = self.kernel.settings.data_dir
            folder = Path(data_dir, "metrics") if data_dir else None
            limits = self._settings.history_bytes_max, self._settings.history_s
            self._history = await self._compute(lambda: MetricsHistory(folder, *limits))
            self._stored_number = self._history.newest
            self._counted_boots = await self._compute(self._last_boots)
            self._ticks = start_task(self._keep_history(), name="fdn-metrics-history")

    async def leave(self) -> None:
        if self._history is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self.kernel.settings.stop_timeout_s / 4):
                    await self._store(self.kernel.settings.stop_timeout_s / 16, is_last=True)
                    await self._hand_over(self._history)

    def on_view(self, view: View) -> None:
        me = self.kernel.identity
        self._predecessors.update(it.node for it in view.members.values() if it.name == me.name and not it.me)

    async def close(self) -> None:
        await stop_task(self._ticks)
        await self._reading.close()

    async def handle_request(self, name: str, payload: Any) -> Any:
        if name == ADOPT:
            return self._departed.adopt(read(payload, list[DepartedHistory]), self.kernel.wall())
        query = read(payload, MetricsQuery)
        if name == READ:
            return msgspec.msgpack.encode(await self.read(query))  # as bytes, which the requester decodes on a thread
        return await self.query(query)

    async def handle_http(self, route: str, request: Any) -> Any:
        from fdn.services.metrics.scrape import scrape  # imported late, because it imports aiohttp

        run = self.kernel.host.run
        return await scrape(request, self.kernel, lambda query: run(self.query(query)))

    async def query(self, query: MetricsQuery) -> MetricsResult:
        """Send a query to the members and merge their replies. Runs on the control plane's loop.

        Raises:
            BadRequest: `step` or `until` is given without `last`, or no member can execute the query.
        """
        if query.last_s is None and (query.step_s or query.until):
            raise BadRequest("step and until need a period", hint="give last as well, such as 1h")
        result = await self.ask_all(READ, query, members=query.members, timeout_s=bounded(query.timeout_s))
        missing: dict[str, str] = {name: why.reason for name, why in result.missing.items()}
        own = result.missing.get(self.kernel.identity.name)
        if not result.answered and own is not None and own.reason == "failed":
            raise BadRequest(own.detail)

        def merge() -> MetricsResult:
            merger, stale = SeriesMerger(query.step_s), {}
            for name, reply in result.answers.items():
                try:
                    found = msgspec.msgpack.decode(reply, type=list[MetricSeries])
                    if stale_s := max((it.stale_s for it in found), default=0.0):
                        stale[name] = stale_s
                    merger.add(found)
                except msgspec.DecodeError, TypeError:
                    missing[name] = "failed"
            answered = tuple(name for name in result.answered if name not in missing)
            return MetricsResult(merger.sorted(), answered, missing, stale)

        async with self._selecting:
            return await self._compute(merge)

    async def read(self, query: MetricsQuery) -> list[MetricSeries]:
        """Execute a query on this node alone. Runs on the control plane's loop.

        Raises:
            Overloaded: Too many reads are in flight.
        """
        if self._reads >= _READS_MAX:
            raise Overloaded(f"{_READS_MAX} reads of metrics are under way", hint="try again")
        self._reads += 1
        try:
            await self._reading.refresh(min(_LOOP_TIMEOUT_S, query.timeout_s / 4))
            age_s = min(self._reading.age_s, self.kernel.loop.time() - self.kernel.started_at)
            async with self._selecting:
                found = await self._select(query)
            for series in found if age_s > _STALE_S and query.until is None else ():
                series.stale_s = round(age_s, 1) if series.name in self._data else 0.0
            return found
        finally:
            self._reads -= 1

    async def _select(self, query: MetricsQuery) -> list[MetricSeries]:
        """Evaluate a query over the current totals, or over the history and the unfinished interval."""
        history = self._history
        async with self._collecting:
            totals, removed = await self._collect(query)
            end, stored, newest = self.kernel.wall(), self._stored, self._stored_number
            now = self.kernel.loop.time()
            start = end - (now - self._stored_at)
        running = {it.node for it in self.kernel.control.last_view.members.values() if it.status == "alive"}
        # The start of the period, rounded down to a whole interval.
        first = -math.inf if query.last_s is None else ((query.until or end) - query.last_s) // DETAIL_S * DETAIL_S

        def intervals() -> Iterable[MetricsInterval]:
            if query.last_s is None:
                current = {name: msgspec.structs.replace(it, ranges={}) for name, it in totals.items()}
                return [MetricsInterval(self._started_at, self._started_at + now - self.kernel.started_at, current)]
            # The last interval before a stop may end early in its 10 s.
            since, until = min((query.until or end) - query.last_s, first + _TICK_LATE_S), query.until or math.inf
            past = history.read(since, until, query.wants, newest) if history else ()
            if query.members is None:
                past = itertools.chain(self._departed.read(since, until, query.wants, running), past)
            if start >= until or end <= since:
                return past
            change = self._change(totals, removed, stored, keep_idle=True)
            return itertools.chain(past, [MetricsInterval(start, end, change)])

        return await self._compute(lambda: select(query, intervals(), self._labels_of, first))

    def _labels_of(self, name: str, stored: Labels) -> dict[str, str]:
        """Return a stored series' labels, with `node` and `service` added. Labels of users' metrics are redacted."""
        labels = dict(stored) if name.startswith("fdn_") else {label: redacted(text) for label, text in stored}
        labels.setdefault("node", self.kernel.identity.name)
        if name.startswith(("fdn_message", "fdn_client")) and labels.get("kind", "event") != "event":
            target = labels["target"]
            labels["service"] = target if target in self._services else target.rpartition(".")[0] or target
        return labels

    def _change(self, totals: Readings, removed: Readings, packed: _Packed, *, keep_idle: bool) -> Readings:
        """Return the change of `totals` and of the `removed` series since the earlier totals `packed`."""
        with_removed: Readings = {}
        accumulate(with_removed, removed)
        accumulate(with_removed, {name: totals[name] for name in removed.keys() & totals.keys()})
        totals = totals | {name: it for name, it in with_removed.items() if name in totals}
        stored = {name: _unpack(packed[name]) for name in totals.keys() & packed.keys()}
        if _RESTARTS not in packed:  # the count outlives the process, and the history already has the earlier restarts
            counted = self._counted_boots - 1 if self._counted_boots else self._restarts() - 1
            stored = stored | {_RESTARTS: MetricValues("counter", {(): max(0, counted)})}
        return readings_delta(totals, relabel_totals(stored, totals, self.kernel), keep_idle=keep_idle)

    def _restarts(self) -> int:
        """Return the number of restarts.

        Without a data directory, only the earlier members with this name show them.
        """
        return max(self.kernel.identity.generation - 1, len(self._predecessors))

    def _last_boots(self) -> int:
        assert self._history is not None
        last = self._history.last(_BOOTS.__eq__).get(_BOOTS)
        # The maximum of the gauge's only series, which has no labels.
        return int(last.range_of(())[1]) if last else 0

    async def _hand_over(self, history: MetricsHistory) -> None:
        """Hand the recent history over to a serving member before this node stops.

        The member that precedes this one by name is preferred, because a rolling restart has already passed it.
        """
        me, since = self.kernel.identity, self.kernel.wall() - KEPT_S
        others = [it for it in self.kernel.control.last_view.members.values() if it.reachable and not it.me]
        if serving := [it for it in others if it.state is NodeState.SERVING]:
            successor = max(serving, key=lambda it: (it.name < me.name, it.name))
            own = DepartedHistory(me.node, me.name, await self._compute(lambda: history.packed(since)))
            handed = newest_within([*self._departed.histories, own], _HAND_OVER_BYTES_MAX, since)
            await self.ask_all(ADOPT, handed, members=[successor.node], timeout_s=_HAND_OVER_S)

    async def _read_data_plane(self) -> None:
        """Refresh the data plane's metrics. Runs on the user's loop."""
        node = self.kernel.node
        node._check_running()
        work = await node._work_stats(builds=False)
        parts = [await self.kernel.load(it.name) for it in PARTS if it.readings and it.name in work["parts"]]
        # A part may have the optional method `measure`, which refreshes its statistics.
        if measuring := [part.measure() for part in parts if hasattr(part, "measure")]:
            await asyncio.wait([asyncio.gather(*measuring, return_exceptions=True)], timeout=_MEASURE_S)
            work = await node._work_stats(builds=False)
        listeners, links = self.kernel.data.listener_stats(), self.kernel.data.link_stats()
        # `_store` sets this flag, so that the data plane's parts sample their backlogs once per interval.
        if self._samples_problems:
            self._samples_problems = False
            await self.kernel.problems("data")
        if (gateways := self.kernel.client_gateways.built) is not None:
            self._backlogs = await gateways.census.backlogs(_REPORTS_S)
        services = node.registry.services()
        self._data = data_readings(work, services)
        self._data_listeners, self._data_links = listeners, links
        self._services = {*services, *(self._services if len(self._services) < _SERVICES_REMEMBERED_MAX else ())}

    async def _collect(self, query: MetricsQuery, *, ends_interval: bool = False) -> tuple[Readings, Readings]:
        """Return the current totals of the metrics that `query` selects, and the series removed in this interval."""
        removed: Readings = {}
        kernel = self.kernel
        listeners = kernel.control.links.listener_stats() | self._data_listeners
        links = kernel.control.links.link_stats() | self._data_links
        readings = self._data | control_readings(kernel)
        readings[_RESTARTS] = MetricValues("counter", {(): self._restarts()}, "Starts of this node after its first.")
        readings[_BOOTS] = MetricValues("gauge", {(): kernel.identity.generation}, "Starts with this data directory.")

        def rest() -> Readings:
            own = own_readings(kernel.node.metrics, restart=ends_interval, removed=removed)
            found = readings | recorded_readings(kernel) | own
            gateways = kernel.client_gateways.built
            found |= client_readings({} if gateways is None else gateways.meters.names.copy(), self._backlogs)
            found |= self._channels.read(listeners, links)
            if any(map(query.wants, PROCESS_METRICS)):
                found |= process_readings(kernel.settings.data_dir)
            return {name: metric for name, metric in found.items() if query.wants(name)}

        return await self._compute(rest), removed

    async def _keep_history(self) -> None:
        """Store an interval at each multiple of `DETAIL_S` on the wall clock, until cancelled."""
        age_s = self.kernel.loop.time() - self._stored_at
        # a query started the part after the node's first interval had ended
        is_overdue = age_s > 1 + self.kernel.wall() % DETAIL_S
        while True:
            if not is_overdue:
                # Sleep until the next multiple that is more than 1 s away, so that an early wake-up stores no second
                # interval.
                await sleep_on(self.kernel.host.loop, DETAIL_S + 1 - (self.kernel.wall() + 1) % DETAIL_S)
            is_overdue = False
            try:
                await self._store()
            except Exception:
                _log.exception("an interval of metrics was not stored; the next one includes it")

    async def _store(self, timeout_s: float = _LOOP_TIMEOUT_S, *, is_last: bool = False) -> None:
        """End the current interval, and append it to the history."""
        history = self._history
        assert history is not None
        self._samples_problems = not is_last
        await self._reading.refresh(min(_LOOP_TIMEOUT_S, timeout_s))
        if not is_last:  # parts sample their backlogs here, so that the first request for problems finds a trend
            await self.kernel.problems("control")
        async with self._storing:  # a lock of its own, so that queries do not wait for the disk
            async with self._collecting:
                totals, removed = await self._collect(MetricsQuery(), ends_interval=True)
            if is_last:  # another member reports this node's tasks and queues at the end of the same step
                totals |= {name: MetricValues("gauge", {}) for name, it in self._data.items() if it.kind == "gauge"}
            end, now = self.kernel.wall(), self.kernel.loop.time()
            start, stored = end - (now - self._stored_at), self._stored
            packed = await self._compute(lambda: {name: _pack(it) for name, it in totals.items()})
            change = await self._compute(lambda: self._change(totals, removed, stored, keep_idle=False))
            await self._compute(lambda: history.append(MetricsInterval(start, end, change)))
            self._stored, self._stored_at, self._stored_number = stored | packed, now, history.newest
            # Adopting nothing only expires the old histories.
            self._departed.adopt((), end)

    async def _compute(self, work: Callable[[], _T]) -> _T:
        """Run `work` on a thread, unless both planes share one loop, as in virtual time."""
        return work() if self.kernel.host.loop is self.kernel.loop else await offload(work)


def _pack(metric: MetricValues) -> MetricValues | bytes:
    """Encode a histogram to save memory: its buckets fill up over hours, and a dict needs objects for each."""
    return msgspec.msgpack.encode(metric) if metric.kind == "histogram" else metric


def _unpack(packed: MetricValues | bytes) -> MetricValues:
    return msgspec.msgpack.decode(packed, type=MetricValues) if isinstance(packed, bytes) else packed
