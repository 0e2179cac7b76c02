"""The node part for forecasts, anomalies and advice. It has no timer: each request replays the metrics history.

A request is a scatter-gather. Each member analyses its own series (`is_own`), and the node that received the request
adds the cluster-wide series. A *signal* is a kind of quantity, such as load or memory. A `track` is one signal's series
for one subject.
"""

import asyncio
import dataclasses
import fnmatch
import functools
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Final, TypeVar

import msgspec

from fdn.errors import Error, Overloaded
from fdn.metrics.query import MetricSeries, MetricsQuery
from fdn.runtime.control.request_dispatch import responds_to
from fdn.runtime.parts.part import Part
from fdn.scopes.background import cancel_all, start_task
from fdn.services.alerts.requests import ListProblems
from fdn.services.foresight import advice_rules, analysis, signals
from fdn.services.foresight.detectors import LOOKBACK_S, WARM_UP
from fdn.services.foresight.node_profiler import PROFILE_METRICS, NodeProfiler
from fdn.services.foresight.requests import (
    Advice,
    Anomaly,
    Findings,
    ForesightQuery,
    ListAdvice,
    ListAnomalies,
    ListForecasts,
    SeriesForecast,
)
from fdn.services.metrics.part import MetricsPart
from fdn.transports.offload import offload
from fdn.values.redaction import redacted

__all__ = ("ForesightPart",)

_T = TypeVar("_T")
_Row = TypeVar("_Row", SeriesForecast, Anomaly, Advice)
_PROBLEMS_S: Final = 2.0
# the step of the fine history; also the longest reuse of anomalies, and of an incomplete result
_DETAIL_S: Final = 10.0
# the period over which siblings are compared
_SIBLINGS_S: Final = 60.0
_REUSE_FACTOR: Final = 20  # a result is cached for this many times the time that it took
_CHEAP_S: Final = 0.1  # a result that took less time is not cached
_JOBS_MAX: Final = 16
_ORDER: Final = ("load", "cpu", "memory", "disk", "descriptors", "backlog")


@dataclasses.dataclass
class _Analysis:
    """A running or cached computation."""

    task: asyncio.Task[Any]
    began: float
    expires_at: float = float("inf")


class ForesightPart(Part):
    """Handles the `fdn.foresight.*` requests. Equal requests share one computation, which outlives a timeout."""

    async def start(self) -> None:
        self._series_max: int = self.kernel.settings.section("foresight").series_max
        self._jobs: dict[object, _Analysis] = {}
        self._computing = asyncio.Lock()

    async def close(self) -> None:
        await cancel_all(*(job.task for job in self._jobs.values()))

    @responds_to(ListForecasts)
    async def _forecasts(self, query: ListForecasts) -> Findings[SeriesForecast]:
        def work(is_own: bool) -> Awaitable[Findings[SeriesForecast]]:
            make = functools.partial(self._forecast, query, is_own=is_own)
            _, step_s = analysis.period_for(query.ahead_s)
            return self._run_shared((query.NAME, query.ahead_s, query.peak, is_own), make, reuse_max_s=step_s / 6)

        return await self._gather(query, work, lambda it: (_ORDER.index(it.signal), -it.now, it.subject))

    @responds_to(ListAnomalies)
    async def _anomalies(self, query: ListAnomalies) -> Findings[Anomaly]:
        def work(is_own: bool) -> Awaitable[Findings[Anomaly]]:
            return self._run_shared(
                (query.NAME, query.last_s, is_own), functools.partial(self._detect, query, is_own=is_own), _DETAIL_S
            )

        return await self._gather(query, work, lambda it: (-it.score, it.signal, it.subject))

    @responds_to(ListAdvice)
    async def _advice(self, query: ListAdvice) -> Findings[Advice]:
        def work(is_own: bool) -> Awaitable[Findings[Advice]]:
            make = functools.partial(self._advise_node if is_own else self._advise_cluster, query)
            return self._run_shared((query.NAME, query.watch_s, is_own), make, 0.0)

        return await self._gather(query, work, lambda it: (it.rule, it.subject, it.node), extra_s=query.watch_s)

    async def _gather(
        self,
        query: ForesightQuery[Findings[_Row]],
        work: Callable[[bool], Awaitable[Findings[_Row]]],
        order: Callable[[_Row], tuple[Any, ...]],
        extra_s: float = 0.0,
    ) -> Findings[_Row]:
        """Collect the results of all members and of the cluster-wide series, then filter, sort and limit them.

        Args:
            work: Computes this node's own results if called with True, and the cluster-wide results with False.
            order: The sort key.
            extra_s: Time that the members need beyond the query's timeout.
        """
        total: Findings[_Row] = Findings()
        if query.local:
            parts = [await work(True)]
        else:
            forwarded = msgspec.structs.replace(query, local=True)
            result, of_cluster = await asyncio.gather(
                self.ask_all(forwarded, timeout_s=query.timeout_s + extra_s), work(False)
            )
            parts, total.missing = [of_cluster], msgspec.to_builtins(dict(result.missing))
            for name, reply in result.answers.items():
                try:
                    parts.append(query.read_reply(reply))
                except Error as error:
                    total.missing[name] = {"reason": "failed", "detail": error.message}
        for part in parts:
            total.rows += (row for row in part.rows if all(_matches(row, word) for word in query.match))
            total.omitted, total.young = total.omitted + part.omitted, total.young + part.young
            total.missing = part.missing | total.missing
        total.omitted += max(0, len(total.rows) - query.limit)
        total.rows = sorted(total.rows, key=order)[: query.limit]
        return total

    async def _run_shared(self, key: object, make: Callable[[], Any], reuse_max_s: float) -> Any:
        """Return the result of `make`, sharing a running computation or a cached result with the same `key`.

        A result is cached in proportion to its cost, for at most `reuse_max_s`.

        Raises:
            Overloaded: `_JOBS_MAX` different computations are running.
        """
        loop = asyncio.get_running_loop()
        self._jobs = {known: job for known, job in self._jobs.items() if job.expires_at > loop.time()}
        if key not in self._jobs:
            if len(self._jobs) >= _JOBS_MAX:
                self._jobs = {known: job for known, job in self._jobs.items() if not job.task.done()}
            if len(self._jobs) >= _JOBS_MAX:
                raise Overloaded(f"{_JOBS_MAX} different analyses are under way", hint="try again")
            job = self._jobs[key] = _Analysis(start_task(make(), name="fdn-foresight"), loop.time())

            def on_done(task: asyncio.Task[Any]) -> None:
                job.expires_at = loop.time()
                if not task.cancelled() and task.exception() is None and reuse_max_s:
                    cost_s = max(0.0, loop.time() - job.began - _CHEAP_S)
                    job.expires_at += min(_DETAIL_S if task.result().missing else reuse_max_s, _REUSE_FACTOR * cost_s)

            job.task.add_done_callback(on_done)
        return await asyncio.shield(self._jobs[key].task)

    async def _forecast(self, query: ListForecasts, *, is_own: bool) -> Findings[SeriesForecast]:
        found: Findings[SeriesForecast] = Findings()
        last_s, step_s = analysis.period_for(query.ahead_s)
        chosen = [it for it in (signals.NODE_SIGNALS if is_own else signals.CLUSTER_SIGNALS) if it.is_forecast]
        for track in await self._read_signals(chosen, last_s, step_s, query, found, is_own=is_own):
            work = functools.partial(analysis.forecast_of, track, step_s, query.ahead_s, peak=query.peak)
            found.rows.append(await self._compute(work))
        return found

    async def _detect(self, query: ListAnomalies, *, is_own: bool) -> Findings[Anomaly]:
        """Search the last hour in fine steps, and the last `LOOKBACK_S` in coarse steps that show the time of day."""
        found: Findings[Anomaly] = Findings()
        chosen, now = signals.NODE_SIGNALS if is_own else signals.CLUSTER_SIGNALS, self.kernel.wall()
        anomalies: dict[tuple[str, str], Anomaly] = {}
        for last_s, step_s in (
            (LOOKBACK_S + query.last_s, analysis.COARSE_STEP_S),
            (analysis.DETAIL_SPAN_S, _DETAIL_S),
        ):
            # `omitted` and `young` describe only the last pass, so that no series counts twice
            found.omitted = 0
            tracks = await self._read_signals(chosen, last_s, step_s, query, found, is_own=is_own)
            # the series whose history is too short for the detectors
            found.young = sum(it.history_s <= WARM_UP * _DETAIL_S for it in tracks)
            for track in tracks:
                if it := await self._compute(functools.partial(analysis.anomaly_of, track, step_s, now - query.last_s)):
                    anomalies[it.signal, it.subject] = max(
                        it, anomalies.get((it.signal, it.subject), it), key=lambda a: a.score
                    )
        found.rows += anomalies.values()
        if not is_own:
            metrics_query = signals.query_of(
                signals.INSTANCE_SIGNALS, min(query.last_s, _SIBLINGS_S), None, by_node=True
            )
            by_signal = signals.signal_series(
                signals.INSTANCE_SIGNALS, await self._read(metrics_query, query, found), 0.0, now
            )
            found.rows += await self._compute(lambda: list(analysis.sibling_anomalies(by_signal, now)))
        return found

    async def _advise_node(self, query: ListAdvice) -> Findings[Advice]:
        metrics_query = MetricsQuery(
            [*PROFILE_METRICS], by=["service", "direction"], last_s=advice_rules.PERIOD_S, step_s=_DETAIL_S
        )
        history = await (await self.kernel.load(MetricsPart)).read(metrics_query)
        return Findings(
            _redacted(advice_rules.advice_for_node(await NodeProfiler(self.kernel, query.watch_s).run(history)))
        )

    async def _advise_cluster(self, query: ListAdvice) -> Findings[Advice]:
        found: Findings[Advice] = Findings()
        labels = ["node", "service", "direction", "kind", "lock", "task"]
        series = await self._read(
            MetricsQuery([*advice_rules.CLUSTER_METRICS], by=labels, last_s=advice_rules.PERIOD_S), query, found
        )
        without_node = set()
        # fetch the list of problems only if some task is waiting
        if any(it.name == "fdn_task_oldest_waiting_seconds" and it.value for it in series):
            request = ListProblems(_PROBLEMS_S)
            problems = request.read_reply(
                await self.kernel.control.requests.handle_locally(request.NAME, request.to_payload())
            )
            without_node = {it.subject for it in problems if it.kind == "task_without_node"}
        found.rows = _redacted(await self._compute(lambda: advice_rules.advice_for_cluster(series, without_node)))
        return found

    async def _read_signals(
        self,
        chosen: Sequence[signals.SignalSource],
        last_s: float,
        step_s: float,
        query: ForesightQuery[Any],
        found: Findings[Any],
        *,
        is_own: bool,
    ) -> list[signals.SignalSeries]:
        """Read the series of the `chosen` signals, at most `series_max` each. Count the rest in `found.omitted`."""
        metrics_query = signals.query_of(chosen, last_s, step_s, by_node=is_own)
        if is_own:
            own = msgspec.structs.replace(metrics_query, members=[self.kernel.identity.node])
            series = await (await self.kernel.load(MetricsPart)).read(own)
        else:
            series = await self._read(metrics_query, query, found)
        by_signal = await self._compute(lambda: list(signals.signal_series(chosen, series, step_s, self.kernel.wall())))
        found.omitted += sum(len(tracks[self._series_max :]) for tracks in by_signal)
        return [track for tracks in by_signal for track in tracks[: self._series_max]]

    async def _read(
        self, metrics_query: MetricsQuery, query: ForesightQuery[Any], found: Findings[Any]
    ) -> list[MetricSeries]:
        """Query the metrics of the whole cluster, and add the members that did not reply to `found.missing`."""
        metrics = await self.kernel.load(MetricsPart)
        result = await metrics.query(msgspec.structs.replace(metrics_query, timeout_s=query.timeout_s))
        for name, reason in result.missing.items():
            if reason not in {"dead", "left"}:  # `ask_all` already reports these, and a retry would not help
                found.missing[name] = {"reason": reason, "detail": "the cluster's series lack its metrics"}
        return result.series

    async def _compute(self, work: Callable[[], _T]) -> _T:
        """Run `work` on one thread at a time, unless both planes share one loop, as in virtual time."""
        async with self._computing:
            return work() if self.kernel.host.loop is self.kernel.loop else await offload(work)


def _matches(row: SeriesForecast | Anomaly | Advice, word: str) -> bool:
    """Return whether a word or pattern matches a row's rule, signal, subject or node."""
    kind = row.rule if isinstance(row, Advice) else row.signal
    names = [kind, row.subject, *row.subject.replace(":", "@").split("@"), getattr(row, "node", kind)]
    return any(name == word or fnmatch.fnmatchcase(name.lower(), word.strip().lower()) for name in names)


def _redacted(advice: Iterable[Advice]) -> list[Advice]:
    fields = "subject", "measured", "change"
    return [msgspec.structs.replace(it, **{name: redacted(getattr(it, name)) for name in fields}) for it in advice]
