"""The handler of `fdn.alerts.vitals`, which samples this member's vitals on the control plane's loop.

*Vitals* are the member's errors, latencies, resources and own problems, from which the requester builds the cluster's
list of problems. A *witness* also reports what it has recorded about other members. The data plane is the user's loop,
which user code may block.
"""

import asyncio
import collections
import contextlib
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.errors import Error
from fdn.metrics.query import MetricSeries, MetricsQuery
from fdn.runtime.loops.loop_reading import LoopReading
from fdn.scopes.background import cancel, start_task
from fdn.services.alerts.early_warnings import EarlyWarnings
from fdn.services.alerts.hot_keys import HotKeyDetector
from fdn.services.alerts.outbox_relays import outboxes_without_relay
from fdn.services.alerts.recurring_faults import LOOKBACK_S, DroppedEvents, crash_loops, leader_changes, loop_stalls
from fdn.services.alerts.resource_usage import read_resources
from fdn.services.alerts.settings import AlertSettings
from fdn.services.alerts.trends import BURN_WINDOWS_S, GAP_MAX_S
from fdn.services.alerts.vitals import Vitals
from fdn.services.alerts.vitals_tracker import HISTORY_METRICS, VitalsTracker
from fdn.values.redaction import redacted
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("VitalsReporter",)

# wait for the user's loop; after it, the last known problems of the data plane are reported
_LOOP_TIMEOUT_S: Final = 0.25
_SAMPLE_TIMEOUT_S: Final = 1.5  # after it, the problems are sent without the sample, so that a hanging disk is reported
_REASON_MAX: Final = 1000
_REUSE_S: Final = 0.5
_BATCH_MIN_S: Final = 5.0
_STEP_S: Final = 10.0
_PROBLEMS_MAX: Final = 100
_KEYED_CALLS_MAX: Final = 1000
_KEY_MAX: Final = 100
_LEVELS: Final = ("critical", "warning", "notice")


class VitalsReporter:
    """Samples this member's vitals on request. Requests that arrive close together share one sample.

    Args:
        compute: Runs blocking work where it delays no heartbeat.
    """

    def __init__(
        self,
        kernel: "Kernel",
        settings: AlertSettings,
        compute: Callable[[Callable[[], Any]], Coroutine[Any, Any, Any]],
    ) -> None:
        self._kernel = kernel
        self._settings = settings
        self._compute = compute
        self._tracker = VitalsTracker(kernel.started_at, min(_BATCH_MIN_S, settings.worse_s / 4))
        self._drops = DroppedEvents(kernel.identity.name, kernel.started_at)
        self._warnings = EarlyWarnings(kernel.identity.name)
        self._data_plane_problems: list[Problem] = []
        # runs `_read_data_plane` on the user's loop at each `refresh`
        self._reading = LoopReading(kernel.loop, self._read_data_plane)
        self._keys = HotKeyDetector()
        self._sampling: asyncio.Task[Vitals] | None = None
        # the service names that the last sample was taken with; a request with a new name needs a new sample
        self._services: frozenset[str] = frozenset()

    async def report(self, services: frozenset[str], witnesses: frozenset[str]) -> Vitals:
        """Return this member's vitals.

        Args:
            services: The names of the cluster's services.
            witnesses: The ids of the members that also report the crashes, elections and deaths that they recorded.
        """
        kernel, last = self._kernel, self._sampling
        is_old = kernel.loop.time() - self._tracker.sampled_at >= min(_REUSE_S, self._settings.interval_s / 2)
        if last is None or (last.done() and (is_old or not services <= self._services)):
            self._services = services  # one sample at a time, so a hanging disk blocks one thread at most
            last = self._sampling = start_task(self._sample(services, is_first=last is None))
        late = asyncio.wait([last], timeout=_SAMPLE_TIMEOUT_S)
        is_witness = kernel.identity.node in witnesses
        # `asyncio.wait` does not cancel at its timeout, so a late sample keeps running for the next request
        _, found = await asyncio.gather(late, self._read_problems(as_witness=is_witness))
        vitals = last.result() if last.done() else Vitals(is_late=True)
        if is_witness:
            view = kernel.control.last_view
            vitals = msgspec.structs.replace(
                vitals, dead_workers=sorted(view.dead_workers), dead_visitors=sorted(view.dead_visitors)
            )
        return msgspec.structs.replace(vitals, problems=found, work=redacted(kernel.control.blocking_work()[0]))

    async def close(self) -> None:
        """Cancel the sample in flight."""
        cancel(self._sampling)
        await self._reading.close()

    async def _sample(self, services: frozenset[str], *, is_first: bool) -> Vitals:
        kernel = self._kernel
        has_gap = is_first or kernel.loop.time() - self._tracker.sampled_at > GAP_MAX_S
        history = await self._read_history() if has_gap else []

        def sample() -> Vitals:
            resources = read_resources(kernel.settings.data_dir, self._settings.memory_bytes_max)
            meters, callees = kernel.recorder.meters(), kernel.dispatcher.callees()
            vitals = self._tracker.sample(kernel.loop.time(), meters, resources, services, callees, history)
            keys = self._keys.add(kernel.dispatcher.unanswered_keys(_KEYED_CALLS_MAX))
            for batch in vitals.batches.values():
                batch.key = redacted(keys.get(batch.service, ""))[:_KEY_MAX]
            return vitals

        vitals: Vitals = await self._compute(sample)
        return vitals

    async def _read_problems(self, *, as_witness: bool) -> list[Problem]:
        """Return this member's problems, redacted. A witness adds the recurring faults of other members."""
        kernel = self._kernel
        await self._reading.refresh(_LOOP_TIMEOUT_S)
        me, now = kernel.identity.name, kernel.wall()
        entries = kernel.journal.recent(("member", "deployment", "leader"), now - LOOKBACK_S)
        recurring = [
            *crash_loops(me, entries, len(kernel.control.last_view.offers), now),
            *leader_changes(entries, now),
        ]
        found = [
            *self._data_plane_problems,
            *await kernel.problems("control"),
            *outboxes_without_relay(kernel),
            *loop_stalls(me, kernel.control.stalls, kernel.host.loop.time()),
            *self._warnings.check_links(*kernel.control.round_trips(), kernel.host.loop.time()),
            *(each for each in recurring if as_witness or each.node == me),
        ]
        return [
            msgspec.structs.replace(it, sentence=redacted(it.sentence), reason=redacted(it.reason)[:_REASON_MAX])
            for it in self._bounded(found)
        ]

    async def _read_data_plane(self) -> None:
        """Refresh the problems of the data plane. Runs on the user's loop."""
        kernel, dropped = self._kernel, collections.Counter[str]()
        if (consumers := kernel.started("consumers")) is not None:
            # keep the last consumer lag while a stream waits for its disk
            with contextlib.suppress(Error, TimeoutError):
                await asyncio.wait_for(consumers.measure(), _LOOP_TIMEOUT_S / 2)
        # the used share of the fullest subscription queue, by pattern
        queues: dict[str, float] = {}
        for subscription in kernel.events.subscriptions():
            queues[subscription.pattern] = max(subscription.used_share, queues.get(subscription.pattern, 0.0))
            if subscription.dropped:
                dropped[subscription.pattern] += subscription.dropped
        mailboxes = kernel.dispatcher.mailbox_fills()
        now = kernel.loop.time()
        filling = [*self._warnings.check_mailboxes(mailboxes, now), *self._warnings.check_subscriptions(queues, now)]
        self._data_plane_problems = [*await kernel.problems("data"), *self._drops.check(dropped, now), *filling]

    async def _read_history(self) -> list[MetricSeries]:
        """Read the longest burn-rate window from the metrics history, if there is one.

        Times are on the loop's clock.
        """
        kernel = self._kernel
        if (metrics := kernel.started("metrics")) is None:
            return []
        try:
            found: list[MetricSeries] = await metrics.read(
                MetricsQuery(
                    list(HISTORY_METRICS), last_s=BURN_WINDOWS_S[-1], step_s=_STEP_S, members=[kernel.identity.node]
                )
            )
        except Error:  # too many series; the windows then begin now
            return []
        offset_s = kernel.loop.time() - kernel.wall()
        for series in found:
            for point in series.points:
                point.at += offset_s
        # single points give no history to restore
        return found if any(len(series.points) > 1 for series in found) else []

    def _bounded(self, problems: list[Problem]) -> list[Problem]:
        """Return at most `_PROBLEMS_MAX` of the worst problems, plus one notice that counts the rest."""
        if len(problems) <= _PROBLEMS_MAX:
            return problems
        me, ordered = self._kernel.identity.name, sorted(problems, key=lambda it: _LEVELS.index(it.level))
        cut = ordered[_PROBLEMS_MAX:]
        text = f"{me} has {len(cut):,} more problems: {', '.join(sorted({it.kind for it in cut}))}"
        more = Problem(kind="more", subject=me, level="notice", sentence=text, numbers={"problems": len(cut)})
        return [*ordered[:_PROBLEMS_MAX], more]
