"""The node part for problems and alerts.

Most members only report their *vitals*: their errors, latencies and resources. The problem collector, which builds the
list of problems from them, and the notifier, which evaluates and sends alerts, are loaded when they are first needed.
The part runs on the control plane, so it keeps working while user code blocks the user's loop.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final, TypeVar

from msgspec.structs import replace

from fdn.errors import DeadlineExceeded, Unreachable
from fdn.runtime.control.request_dispatch import dispatch, responds_to
from fdn.runtime.membership.view import View
from fdn.runtime.parts.part import Part
from fdn.services.alerts.requests import (
    BY_MAX,
    AckAlerts,
    AlertChange,
    AlertHistory,
    ListAlerts,
    ListProblems,
    NotifierRequest,
    ReadVitals,
    SilenceAlerts,
    TryOutputs,
)
from fdn.services.alerts.roles import succession
from fdn.services.alerts.vitals_reporter import VitalsReporter
from fdn.transports.offload import offload
from fdn.warnings.problems import Problem, ProblemList

if TYPE_CHECKING:
    from fdn.services.alerts.notifier import Notifier
    from fdn.services.alerts.problem_collector import ProblemCollector

__all__ = ("AlertsPart",)

_T = TypeVar("_T")
_FORWARD_TIMEOUT_S: Final = 3.5
_TEST_TIMEOUT_S: Final = 65.0  # above the largest allowed `output_timeout_s`


class AlertsPart(Part):
    """Handles the `fdn.alerts.*` requests, and runs a `Notifier` if the settings or an operator's request need one."""

    _notifier: "Notifier | None" = None
    _collector: "ProblemCollector | None" = None

    async def start(self) -> None:
        self._settings = self.kernel.settings.section("alerts")
        self._reporter = VitalsReporter(self.kernel, self._settings, self._compute)
        self._loading = asyncio.Lock()
        self._is_closed = False
        if self._settings.may_notify:
            await self._load_notifier()

    @property
    def collector(self) -> "ProblemCollector":
        """The problem collector, which the notifier shares. It must have been loaded."""
        assert self._collector is not None
        return self._collector

    def on_ready(self) -> None:
        if self._notifier is not None:
            self._notifier.begin()

    def problems(self) -> Iterable[Problem]:
        return () if self._notifier is None else self._notifier.problems()

    def on_view(self, view: View) -> None:
        if self._notifier is not None:
            self._notifier.on_view(view)

    async def leave(self) -> None:
        if self._notifier is not None:
            await self._notifier.close(self.kernel.settings.stop_timeout_s / 2)

    async def close(self) -> None:
        self._is_closed = True
        await self._reporter.close()
        if self._collector is not None:
            await self._collector.close()
        if self._notifier is not None:
            await self._notifier.close()

    @responds_to(ReadVitals)
    async def _read_vitals(self, query: ReadVitals) -> Any:
        vitals = await self._reporter.report(frozenset(query.services), frozenset(query.witnesses))
        if self._notifier is None or not self._settings.may_notify:
            return vitals
        return replace(vitals, alert_settings=self._notifier.evaluator.digests)

    @responds_to(ListProblems)
    async def _list_problems(self, query: ListProblems) -> ProblemList:
        collector = await self._load_collector()
        if self._is_closed:
            raise Unreachable("this node stops", hint="ask another node")
        return await collector.ls(query.wait_s, evaluates=query.evaluate, by_spell=query.by_spell)

    @responds_to(ListAlerts, AlertHistory, AckAlerts, SilenceAlerts, TryOutputs)
    async def _route_to_notifier(self, query: NotifierRequest) -> dict[str, Any]:
        """Forward an operator's request to the notifier, or handle it here if this node is first or there is none."""
        kernel = self.kernel
        if isinstance(query, AlertChange):
            query.by = self.requester_name(query.by, is_forwarded=query.local)[:BY_MAX]
        # `local` marks a request that was forwarded already. Otherwise try the notifier, and then its first standby.
        nodes = [] if query.local else succession(self.records(kernel.control.last_view))[:2]
        query.local = True
        for node in nodes:
            if node == kernel.identity.node:
                break
            # a read may fall back to the standby, which has a replica
            may_fall_back = isinstance(query, ListAlerts | AlertHistory) and node != nodes[-1]
            with contextlib.suppress(*((Unreachable, DeadlineExceeded) if may_fall_back else ())):
                timeout_s = _TEST_TIMEOUT_S if isinstance(query, TryOutputs) else _FORWARD_TIMEOUT_S
                return query.read_reply(
                    await kernel.control.send_request(node, query.NAME, query.to_payload(), timeout_s)
                )
        notifier = await self._load_notifier()
        if not self._settings.may_notify and not self._is_closed:
            notifier.begin()
        return await dispatch(query, self._handler_class(notifier, kernel.identity.name, kernel.wall()))

    async def _load_collector(self) -> "ProblemCollector":
        def load() -> "ProblemCollector":  # most members never import these modules
            from fdn.services.alerts.problem_collector import ProblemCollector

            return ProblemCollector(self, self._settings, self._compute)

        async with self._loading:
            if self._collector is None:
                self._collector = await self._compute(load)
            return self._collector

    async def _load_notifier(self) -> "Notifier":
        await self._load_collector()

        def load() -> "Notifier":
            from fdn.services.alerts.notifier import Notifier
            from fdn.services.alerts.operator_requests import AlertRequestHandler

            self._handler_class = AlertRequestHandler
            return Notifier(self, self._settings)

        async with self._loading:
            if self._notifier is None:
                self._notifier = await self._compute(load)
            return self._notifier

    async def _compute(self, work: Callable[[], _T]) -> _T:
        """Run `work` on a thread, unless both planes share one loop, as in virtual time."""
        return work() if self.kernel.host.loop is self.kernel.loop else await offload(work)
