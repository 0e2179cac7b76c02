"""The node part for capacity planning.

Each member estimates its own *knees*, the rates at which its instances saturate. The node that receives a request
collects them in a *survey*, and adds the cluster's demand.
"""

import asyncio
import collections
import dataclasses
import difflib
import logging
import math
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from fdn.errors import Error, NotFound
from fdn.metrics.forecast import DAY_S
from fdn.metrics.query import MetricPoint, MetricsQuery
from fdn.parts import PartOf
from fdn.runtime.control.request_dispatch import responds_to
from fdn.runtime.loops.loop_sleep import sleep_on
from fdn.runtime.parts.part import Part
from fdn.scopes.background import start_task, stop_task
from fdn.services.capacity.local_knees import INCOMING, own_knees
from fdn.services.capacity.plan import STEP_S, WeeklyDemand, plan_service, weekly_demand
from fdn.services.capacity.requests import CapacityReport, GetCapacity, InstanceKnee, MeasureKnees
from fdn.services.capacity.settings import CapacitySettings
from fdn.services.metrics.part import MetricsPart
from fdn.transports.offload import offload

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("CapacityPart", "CapacityStats")

_log = logging.getLogger(__name__)
_HISTORY_S: Final = 28 * DAY_S
_POINTS_MAX: Final = 150_000  # points in one metrics query
_FIRST_EXPORT_S: Final = 10.0  # delay before the first export
_EXPORT_TIMEOUT_S: Final = 20.0
# an exported report is dropped after this many intervals without a refresh
_STALE_INTERVALS: Final = 5


@dataclasses.dataclass(frozen=True)
class CapacityStats:
    """The exported figures of this node's services, by name."""

    needed: dict[str, int]
    knee_per_s: dict[str, float]


class _Survey(NamedTuple):
    """The members' measurements at loop time `at`, by service."""

    at: float
    knees: dict[str, list[InstanceKnee]]
    recent: dict[str, list[MetricPoint]]
    missing: dict[str, str]


class CapacityPart(Part):
    """Handles the `fdn.capacity.*` requests, and refreshes the exported metrics."""

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        self._settings: CapacitySettings = kernel.settings.section("capacity")
        self._surveying = asyncio.Lock()
        self._survey = _Survey(-math.inf, {}, {}, {})
        # `_weeks` and `_exported` each pair the loop time of the last refresh with its result
        self._weeks: tuple[float, dict[str, WeeklyDemand]] = (-math.inf, {})
        self._exported = (-math.inf, CapacityReport([], 0.0, {}))
        self._exporting: asyncio.Task[None] | None = None

    async def start(self) -> None:
        self._metrics = await self.kernel.load(MetricsPart)
        if self._settings.export:
            self._exporting = start_task(self._export(), name="fdn-capacity")

    async def close(self) -> None:
        await stop_task(self._exporting)

    def stats(self) -> CapacityStats:
        at, report = self._exported
        # `callees` has one key for each local service
        own = (
            self.kernel.dispatcher.callees() if self._now() - at < _STALE_INTERVALS * self._settings.interval_s else ()
        )
        known = [it for it in report.services if it.service in own]
        return CapacityStats(
            {it.service: it.needed for it in known if it.needed},
            {it.service: it.knee_per_s for it in known if it.knee_per_s},
        )

    @responds_to(MeasureKnees)
    async def _knees(self, request: MeasureKnees) -> list[InstanceKnee]:
        return await own_knees(self.kernel, self._metrics)

    @responds_to(GetCapacity)
    async def _get(self, request: GetCapacity) -> CapacityReport:
        async with self._surveying:
            if self._now() - self._survey.at >= request.age_max_s:
                await self._run_survey(request.timeout_s, with_weeks=self._now() - self._weeks[0] >= STEP_S)
        survey, weeks = self._survey, self._weeks[1]
        if request.service and request.service not in survey.knees:
            near = difflib.get_close_matches(request.service, survey.knees, 1)
            hint = f"did you mean {near[0]!r}?" if near else "`fdn service ls` lists the services"
            raise NotFound(f"no member that answered offers the service {request.service!r}", hint=hint)
        share = request.utilization or self._settings.utilization
        is_complete = all(reason in ("left", "dead") for reason in survey.missing.values())
        services = [
            plan_service(
                nodes, survey.recent.get(name, ()), weeks.get(name, WeeklyDemand()), share, is_complete=is_complete
            )
            for name, nodes in sorted(survey.knees.items())
            if request.service in ("", name)
        ]
        return CapacityReport(services, share, survey.missing)

    async def _run_survey(self, timeout_s: float, *, with_weeks: bool) -> None:
        """Collect the members' knees and the last hour's demand. `with_weeks` also refreshes the weekly demand."""

        def demand(last_s: float, step_s: float, services: int) -> MetricsQuery:
            last_s = min(last_s, step_s * _POINTS_MAX / max(1, services))
            # the two None are `until` and `members`: up to now, from all members
            return MetricsQuery(["fdn_messages_total"], INCOMING, ["service"], last_s, None, step_s, None, timeout_s)

        count = len(self._survey.knees.keys() | self.kernel.dispatcher.callees().keys())
        result, hour = await asyncio.gather(
            self.ask_all(MeasureKnees(), timeout_s=timeout_s), self._metrics.query(demand(3600.0, 10.0, count))
        )
        missing = hour.missing | {name: why.reason for name, why in result.missing.items()}
        knees = collections.defaultdict(list)
        for name, reply in result.answers.items():
            try:
                for knee in msgspec.convert(reply, list[InstanceKnee]):
                    knees[knee.service].append(knee)
            except msgspec.ValidationError:
                missing[name] = "failed"
        if with_weeks:
            month = await self._metrics.query(demand(_HISTORY_S, STEP_S, len(knees)))
            missing = month.missing | missing

            def weeks() -> dict[str, WeeklyDemand]:
                return {it.labels["service"]: weekly_demand(it.points) for it in month.series}

            is_whole = all(reason in ("left", "dead") for reason in month.missing.values())
            # This runs on the control plane's loop, which the computation must not block. That loop is also the user's
            # only with an inline control plane, as in a simulation, where a thread would break determinism.
            found = weeks() if self.kernel.host.loop is self.kernel.loop else await offload(weeks)
            # an incomplete result is used, but counts as old, so that the next survey refreshes it
            self._weeks = self._now() if is_whole else -math.inf, found
        self._survey = _Survey(
            self._now(), dict(knees), {it.labels["service"]: it.points for it in hour.series}, missing
        )

    async def _export(self) -> None:
        """Refresh the exported report periodically.

        It is fetched from the first member by name, so that one survey serves all exporting nodes.
        """
        settings, has_failed = self._settings, False
        # all services, with an `age_max_s` just below the interval, and a `timeout_s` that fits within the outer
        # request's
        request = GetCapacity("", settings.utilization, settings.interval_s * 0.9, _EXPORT_TIMEOUT_S / 4)
        await sleep_on(self.kernel.host.loop, min(_FIRST_EXPORT_S, settings.interval_s))
        while True:
            living = (it for it in self.kernel.control.last_view.members.values() if it.status == "alive")
            first = [it.node for it in sorted(living, key=lambda it: it.name)[:1]]
            try:
                result = await self.ask_all(request, members=first, timeout_s=_EXPORT_TIMEOUT_S)
                # without a reply from that member, this node runs the survey itself
                reports = [request.read_reply(it) for it in result.answers.values()] or [await self._get(request)]
                self._exported, has_failed = (self._now(), reports[0]), False
            except Error as error:
                _log.log(logging.DEBUG if has_failed else logging.WARNING, "capacity is not exported: %s", error)
                has_failed = True
            await sleep_on(self.kernel.host.loop, settings.interval_s)

    def _now(self) -> float:
        return self.kernel.host.loop.time()
