"""The dashboard as a part of a node: it sends samples, builds the overview, and may serve the page itself.

A *sample* is one member's traffic, resources and new journal entries. A *step* is one interval of a time axis.
"""

import asyncio
import collections
import importlib
import logging
from collections.abc import Callable, Coroutine, Sequence
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar

import msgspec

from fdn import __version__
from fdn.metrics.error_share import HANDLER_FAULTS
from fdn.metrics.query import DEPARTED, MetricsQuery
from fdn.runtime.control.ask_all import ClusterAnswers
from fdn.runtime.control.request_fields import read
from fdn.runtime.membership.view import View
from fdn.runtime.parts.part import Part
from fdn.services.dashboard.collector import OverviewCollector
from fdn.services.dashboard.samples import NodeSample, SampleQuery, usage_of
from fdn.services.metrics.part import MetricsPart
from fdn.transports.offload import offload
from fdn.warnings.problems import ProblemList

if TYPE_CHECKING:
    from fdn.services.dashboard.server import DashboardServer

__all__ = ("DashboardPart",)

_log = logging.getLogger(__name__)
_T = TypeVar("_T")
_SAMPLE: Final = "fdn.dashboard.sample"
_TRAFFIC: Final = ["fdn_messages_total", "fdn_message_errors_total", HANDLER_FAULTS, "fdn_message_duration_seconds"]
_RESOURCES: Final = ["fdn_process_cpu_seconds_total", "fdn_process_rss_bytes"]
_ALWAYS_STORED: Final = ["fdn_swim_health_score"]  # distinguishes an idle step from one in which the node was down
# the kinds of journal entries that every member records
_SEEN_BY_ALL: Final = ("member", "service")


class _OperatorAction(msgspec.Struct):
    outcome: Literal["requested", "failed", "denied"]
    actor: str
    action: str
    detail: str = ""


class DashboardPart(Part):
    """Serves samples and the overview on the control plane, and audits the operators' actions.

    The optional web server runs on the user's event loop, so that no HTTP client can delay a heartbeat.
    """

    server: "DashboardServer | None" = None

    async def start(self) -> None:
        kernel, settings = self.kernel, self.kernel.settings.section("dashboard")
        self._collector = OverviewCollector(self, kernel.settings.cluster, kernel.wall, settings)
        if settings.listen:
            # import on a thread first, so that the slow import blocks no event loop
            await offload(importlib.import_module, "aiohttp.web")
            await self._on_user_loop(self._serve())

    async def close(self) -> None:
        if self.server is not None:
            await self._on_user_loop(self.server.close())
        await self._collector.close()

    async def handle_request(self, name: str, payload: Any) -> Any:
        if name == _SAMPLE:
            return await self._sample(read(payload, SampleQuery))
        if name == "fdn.dashboard.overview":
            return await self._collector.overview(payload)
        # the remaining request is `fdn.dashboard.audit`
        self._audit(read(payload, _OperatorAction))
        return None

    def view(self) -> View:
        """Return the current members, on any thread."""
        return self.kernel.control.last_view

    def gone_s(self) -> dict[str, float]:
        """Return the seconds since each member died or left, by node id."""
        return self.kernel.control.gone_s()

    async def samples(self, query: SampleQuery, nodes: Sequence[str], timeout_s: float) -> ClusterAnswers:
        """Request a sample from each of these members."""
        return await self.ask_all(_SAMPLE, query, members=nodes, timeout_s=timeout_s)

    async def problem_list(self, wait_s: float) -> ProblemList:
        """Return the cluster's problems. This also starts alert evaluation, so that a viewer can acknowledge alerts."""
        request = {"wait_s": wait_s, "evaluate": True}
        found = await self.kernel.control.requests.handle_locally("fdn.alerts.problems", request)
        return msgspec.convert(found, ProblemList)

    async def compute(self, work: Callable[[], _T]) -> _T:
        """Run `work` on a thread, unless both planes share one loop, as in virtual time."""
        return work() if self.kernel.host.loop is self.kernel.loop else await offload(work)

    async def _sample(self, query: SampleQuery) -> bytes:
        """Return this node's encoded `NodeSample`: its metrics and its new journal entries."""
        kernel, me, metrics = self.kernel, self.kernel.identity.node, await self.kernel.load(MetricsPart)
        # With steps, `cursor` is the start of the first step that the collector lacks. Without, it is a journal
        # position (HLC).
        now, cursor = kernel.wall(), query.cursors.get(me, 0)
        metrics_query = MetricsQuery(
            _TRAFFIC + (_ALWAYS_STORED if query.step_s else _RESOURCES),
            by=["service", "kind", "direction", "error", DEPARTED],
            last_s=min(query.last_s, max(1.0, now - cursor)) if query.step_s else query.last_s,
            until=query.until,
            step_s=query.step_s or None,
        )
        series = await metrics.read(metrics_query)

        def encode() -> bytes:
            changes, limit = kernel.journal.entries(cursor) if query.changes_max else [], query.changes_max
            # only the witnesses send the entries that every member's journal has
            if query.witnesses is not None and me not in query.witnesses:
                changes, limit = [each for each in changes if each.kind not in _SEEN_BY_ALL], limit // 10 + 1
            by_node = collections.defaultdict(list)
            for each in series:
                # a series with the label `DEPARTED` is held for the stopped member that the label names
                by_node[each.labels.get(DEPARTED, me)].append(each)
            steps = {node: usage_of(found, in_steps=query.step_s > 0) for node, found in by_node.items()}
            return msgspec.msgpack.encode(NodeSample(__version__, now, steps.pop(me, {}), changes[-limit:], steps))

        return await self.compute(encode)

    def _audit(self, done: _OperatorAction) -> None:
        """Record an operator's action in the audit log and, unless it was denied, in the journal."""
        kernel, text, is_allowed = self.kernel, f"{done.action} {done.detail}".strip(), done.outcome != "denied"
        actor = self.requester_name(done.actor, is_forwarded=True)  # a client may claim any name
        if kernel.audit is not None:
            kernel.audit(f"dashboard action {done.outcome}", actor, text, always=is_allowed)
        if is_allowed:
            level = "info" if done.outcome == "requested" else "warning"
            text = f"{done.outcome}: {text}"
            kernel.journal.write("operator", done.action, text, cause="dashboard", actor=actor, level=level)

    async def _serve(self) -> None:
        from fdn.services.dashboard.authentication import DashboardAuthenticator
        from fdn.services.dashboard.cluster_access import NodeSource
        from fdn.services.dashboard.server import DashboardServer

        kernel, settings = self.kernel, self.kernel.settings.section("dashboard")
        authenticator = DashboardAuthenticator.of(settings, has_keys=bool(kernel.settings.key_file), may_generate=False)
        self.server = DashboardServer(NodeSource(kernel), authenticator, settings)
        await self.server.open()
        _log.info("node %s serves the dashboard at %s", kernel.identity.name, self.server.url)

    async def _on_user_loop(self, work: Coroutine[Any, Any, None]) -> None:
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self.kernel.loop))
