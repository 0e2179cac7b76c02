"""Builds the dashboard's overview from the current membership and from the members' latest samples.

A round is one collection of samples from all live members. A request starts a round only if the last one is old. All
viewers therefore share one collection, and nothing runs without a viewer.

A request waits only briefly for a round, and otherwise uses the cached result. An unresponsive member thus cannot delay
the report of a death.

There are three kinds of round: the recent figures, each time axis, and each time range that a viewer has selected.

A *step* is one interval of a time axis. A sample without steps has its one sum under the key 0. A *witness* is one of
the few members of a large cluster that send the journal entries which all members share. In the reply, `needs` lists
the problems that need attention, and `moved` the figures that changed most in the selected range.

In `figures`, `rate` counts handled calls and casts a second, and `errors` is a share from 0 to 1. `marks` has the level
of each other entity with a problem. `incomplete` and `range_incomplete` name the members whose values are missing.
"""

import asyncio
import collections
import functools
import math
from collections.abc import Callable, Coroutine, Hashable, Mapping, Sequence
from typing import Annotated, Any, Final, Protocol, TypeVar

import msgspec

from fdn.errors import BadRequest, Overloaded
from fdn.registry.routing_table import RegistryDirectory
from fdn.runtime.control.ask_all import ClusterAnswers, MissingAnswer
from fdn.runtime.diagnostics.journal import JournalEntry
from fdn.runtime.membership.view import Member, View
from fdn.scopes.background import cancel_all, start_task
from fdn.services.dashboard.problem_summary import (
    LEVELS,
    ProblemMarks,
    attention_items,
    cluster_status,
    lost_instances,
    node_row,
    service_row,
)
from fdn.services.dashboard.retained_steps import RetainedSteps
from fdn.services.dashboard.sample_aggregation import PeriodFigures, TimeAxis, add_traffic, largest_changes, merge_usage
from fdn.services.dashboard.samples import NodeSample, NodeUsage, SampleQuery, ServiceTraffic
from fdn.services.dashboard.settings import DashboardSettings
from fdn.services.journal.merging import merge_journals
from fdn.warnings.problems import ProblemList

__all__ = ("OverviewCollector", "SampledCluster")

_T = TypeVar("_T")
_RECENT_S: Final = 20.0  # the metric history's intervals extend this period by up to 10 s
_SMALL_CLUSTER: Final = 50
_MEMBERS_PER_S: Final = 200  # bounds the request rate: a larger cluster is sampled less often
_BATCH: Final = 50
_BATCHES_AT_ONCE: Final = 4
_ROUND_WAIT_S: Final = 0.4  # a request's default wait for a round, if the cached result is stale
_CHANGES_MAX: Final = 200
_SERVICES_MAX: Final = 500
_WITNESSES: Final = 5
_INCOMPLETE_MAX: Final = 6
_CHILD: Final = "child"  # the capability of a supervised function, which takes no calls
_Time = Annotated[float, msgspec.Meta(ge=1, le=1e11)]


class SampledCluster(Protocol):
    """The collector's access to the cluster. `DashboardPart` implements it."""

    def view(self) -> View: ...

    def gone_s(self) -> Mapping[str, float]:
        """Return the seconds since each member died or left, by node id."""

    async def samples(self, query: SampleQuery, nodes: Sequence[str], timeout_s: float) -> ClusterAnswers:
        """Return the encoded `NodeSample` of each of these node ids."""

    async def problem_list(self, wait_s: float) -> ProblemList:
        """Return the list of problems, after at most `wait_s`."""

    async def compute(self, work: Callable[[], _T]) -> _T:
        """Run CPU-bound work without delaying heartbeats."""


class _OverviewQuery(msgspec.Struct, frozen=True):
    last: Annotated[float, msgspec.Meta(ge=10, le=31 * 86400)] = 900.0
    start: _Time | None = msgspec.field(name="from", default=None)
    end: _Time | None = msgspec.field(name="to", default=None)
    service: str = ""
    node: str = ""
    wait_s: Annotated[float, msgspec.Meta(ge=0, le=3600)] = _ROUND_WAIT_S


class _CachedCollection:
    """A cached value that is refreshed on demand, with at most one round of collection in flight.

    `collect` receives the previous value, and returns the next one.
    """

    def __init__(self, collect: Callable[[Any], Coroutine[Any, Any, Any]], value: Any) -> None:
        self._collect = collect
        self.value = value
        self.task: asyncio.Task[None] | None = None
        self._ended_at = -math.inf

    def refresh(self, interval_s: float) -> list["asyncio.Task[None]"]:
        """Start a round if the value is `interval_s` old.

        If the value is stale, return the round's task to wait for.
        """
        age_s = asyncio.get_running_loop().time() - self._ended_at
        if self.task is None and age_s >= interval_s:
            self.task = start_task(self._run(), name="fdn-dashboard-round")
        # the value is stale once it is 3 s overdue
        return [self.task] if self.task is not None and age_s > interval_s + 3 else []

    async def _run(self) -> None:
        try:
            self.value = await self._collect(self.value)
        finally:
            self.task, self._ended_at = None, asyncio.get_running_loop().time()


class _RecentRound(msgspec.Struct):
    """The result of a round for the recent figures.

    Attributes:
        figures: The usage of the last `_RECENT_S`.
        versions: The fdn version of each live member that replied, by name.
        missing: Why a member did not reply, by name.
        journals: The latest journal entries of each member, by name.
        cursors: The HLC of the last journal entry received from each member, by node id.
        changes: The latest entries of all journals, merged.
        at: The wall time at which the round ended; None before the first.
    """

    figures: PeriodFigures = PeriodFigures({})
    versions: dict[str, str] = {}
    missing: dict[str, MissingAnswer] = {}
    journals: dict[str, list[JournalEntry]] = {}
    cursors: dict[str, int] = {}
    changes: list[dict[str, Any]] = []
    at: float | None = None


class _Selection(msgspec.Struct):
    """The figures of a selected time range, and those of the period just before it, for comparison."""

    before: PeriodFigures | None = None  # None until the first round ends
    during: PeriodFigures = PeriodFigures({})
    incomplete: dict[str, Any] = {}


class OverviewCollector:
    """Serves `fdn.dashboard.overview`. It must be used from one event loop."""

    def __init__(
        self, cluster: SampledCluster, name: str, wall: Callable[[], float], settings: DashboardSettings
    ) -> None:
        self._cluster = cluster
        self._name = name
        self._wall = wall
        self._periods_max = settings.periods_max
        # the members' recent steps, kept for the time when a member no longer replies
        self._retained = RetainedSteps(settings.history_bytes_max)
        self._directory = RegistryDirectory()
        self._recent = _CachedCollection(self._collect_recent, _RecentRound())
        self._periods: dict[Hashable, _CachedCollection] = {}  # the most recently used last
        self._computing = asyncio.Lock()

    async def overview(self, payload: Any) -> dict[str, Any]:
        """Return the overview. Numbers in the payload may be text.

        Raises:
            BadRequest: The payload is invalid.
            Overloaded: `periods_max` other periods are being collected.
        """
        query = _read_query(payload)
        count = len(self._cluster.view().members)
        interval_s = max(1.0, count / _MEMBERS_PER_S)
        stale_rounds = self._recent.refresh(interval_s)
        # the most points on the axis; fewer in a large cluster, unless only one node is shown
        empty = TimeAxis(query.last, 180 if query.node or count <= 4 * _SMALL_CLUSTER else 30)
        axis = self._period((query.last, query.node), functools.partial(self._collect_axis, query.node), empty)
        stale_rounds += axis.refresh(max(2 * interval_s, axis.value.step_s / 5))
        selection = None
        if query.start is not None and query.end is not None:
            collect = functools.partial(self._collect_selection, query.start, query.end)
            selection = self._period((query.start, query.end), collect, _Selection())
            # a range that ends within the last 20 s may still change, so it is refreshed more often
            stale_rounds += selection.refresh(interval_s * (5 if query.end > self._wall() - 20 else 60))
        ends_at = asyncio.get_running_loop().time() + query.wait_s
        problems = await self._cluster.problem_list(query.wait_s)
        if stale_rounds := [task for task in stale_rounds if not task.done()]:
            await asyncio.wait(stale_rounds, timeout=ends_at - asyncio.get_running_loop().time())
            problems = await self._cluster.problem_list(0.0)  # refetch, so that the problems are as fresh as the view
        # Shielded: a cancelled caller must not release the lock while a thread is still building.
        selected = None if selection is None else selection.value
        return await asyncio.shield(self._compute(lambda: self._build(query, axis.value, selected, problems)))

    async def close(self) -> None:
        """Cancel the rounds in flight."""
        await cancel_all(self._recent.task, *(each.task for each in self._periods.values()))
        await self._compute(lambda: None)  # waits for the overviews being built

    def _period(
        self, key: Hashable, collect: Callable[[Any], Coroutine[Any, Any, Any]], first: Any
    ) -> _CachedCollection:
        """Return the cached collection of a time axis or range. When the cache is full, evict the LRU idle entry."""
        rounds = self._periods.pop(key, None) or _CachedCollection(collect, first)
        if len(self._periods) >= self._periods_max:
            idle = next((other for other, each in self._periods.items() if each.task is None), None)
            if idle is None:
                raise Overloaded(f"{self._periods_max} periods are being collected", hint="raise dashboard.periods_max")
            del self._periods[idle]
        self._periods[key] = rounds
        return rounds

    async def _compute(self, work: Callable[[], _T]) -> _T:
        async with self._computing:
            return await self._cluster.compute(work)

    # -- rounds

    async def _collect_recent(self, previous: _RecentRound) -> _RecentRound:
        members, recent, usage = _by_name(self._cluster.view()), _RecentRound(), dict[str, NodeUsage]()
        recent.journals = {name: held for name, held in previous.journals.items() if name in members}
        recent.cursors = {each.node: previous.cursors.get(each.node, 0) for each in members.values()}
        query = SampleQuery(_RECENT_S, cursors=recent.cursors, changes_max=_CHANGES_MAX)
        if len(members) > _SMALL_CLUSTER:
            witnesses = [each.node for each in members.values() if each.reachable][:_WITNESSES]
            query = msgspec.structs.replace(query, witnesses=witnesses)

        def on_sample(member: Member, sample: NodeSample) -> None:
            usage[member.name] = merge_usage(usage.get(member.name), sample.steps.get(0, NodeUsage()))
            if member.status == "alive":
                recent.versions[member.name] = sample.version
            if sample.changes:
                recent.cursors[member.node] = sample.changes[-1].hlc
                recent.journals[member.name] = (recent.journals.get(member.name, []) + sample.changes)[-_CHANGES_MAX:]

        def merge() -> None:
            recent.figures, recent.changes, recent.at = PeriodFigures(usage), previous.changes, self._wall()
            if recent.cursors != previous.cursors:
                recent.changes = merge_journals(recent.journals)[-_CHANGES_MAX:]
                oldest = recent.changes[0]["hlc"] if recent.changes else 0
                recent.journals = {of: [it for it in held if it.hlc >= oldest] for of, held in recent.journals.items()}

        # The first round gets more time, because each member must import the dashboard's code.
        recent.missing = await self._fetch_samples(query, on_sample, 2.0 if previous.at else 3.0)
        await self._compute(merge)
        return recent

    async def _collect_axis(self, node: str, axis: TimeAxis) -> TimeAxis:
        """Add the members' new steps to a time axis. Retained steps stand in for members that did not reply."""
        absent = self._members_since(self._wall() - axis.last_s, node)

        def on_sample(member: Member, sample: NodeSample) -> None:
            absent.pop(member.node, None)
            since = max(axis.cursors.get(member.node, 0), sample.at - axis.last_s)
            self._retained.add(member.node, sample, since, axis.step_s)
            axis.add(member.node, sample)

        def finish() -> None:
            now = self._wall()
            axis.finish_round(now, (self._retained.recall(each, axis.starts(now, each), now) for each in absent))
            axis.incomplete = self._incomplete(absent, axis.starts(now), axis.cursors)

        await self._fetch_samples(
            SampleQuery(axis.last_s, step_s=axis.step_s, cursors=axis.cursors), on_sample, 5.0, node
        )
        await self._compute(finish)
        return axis

    async def _collect_selection(self, start: float, end: float, previous: object) -> _Selection:
        """Collect the figures of a selected range, and of a preceding period of equal length but at least 60 s."""

        async def collect(since: int, until: int) -> tuple[PeriodFigures, dict[str, Member]]:
            usage, absent = dict[str, NodeUsage](), self._members_since(since)

            def on_sample(member: Member, sample: NodeSample) -> None:
                absent.pop(member.node, None)
                if 0 in sample.steps:
                    usage[member.name] = merge_usage(usage.get(member.name), sample.steps[0])

            def finish() -> PeriodFigures:
                one_step = range(since, until, until - since)
                for member in absent.values():
                    for recalled in self._retained.recall(member.node, one_step, self._wall()).values():
                        add_traffic(usage.setdefault(member.name, NodeUsage()).services, recalled.services)
                return PeriodFigures(usage)

            # 2 s margins keep adjacent intervals out
            # The arguments are `last_s` and `until`: from `since + 2` to `until - 2`.
            await self._fetch_samples(SampleQuery(until - since - 4, max(1, until - 2)), on_sample, 5.0)
            return await self._compute(finish), absent

        first = int(round(start, -1))  # the metric history has intervals of 10 s
        last = max(first + 10, int(round(end, -1)))
        earlier = first - max(60, last - first)
        (before, absent), (during, more) = await asyncio.gather(collect(earlier, first), collect(first, last))
        both = range(earlier, last, last - first)
        return _Selection(before, during, await self._compute(lambda: self._incomplete(absent | more, both, {})))

    def _members_since(self, start: float, only: str = "") -> dict[str, Member]:
        """Return the members that may have run after `start`, with the predecessors of restarted nodes."""
        members, gone_s, age_s = self._cluster.view().members, self._cluster.gone_s(), max(0, self._wall() - start)
        return {node: it for node, it in members.items() if only in ("", it.name) and gone_s.get(node, 0) <= age_s}

    def _incomplete(self, absent: Mapping[str, Member], starts: range, cursors: Mapping[str, int]) -> dict[str, Any]:
        """Describe the `absent` members whose known values cover only a part of the steps `starts`.

        A row's `since` and `until` bound the known values. `since` is None if nothing is missing at the start, and
        `until` is None if no value is known. A member that died at time 400 of an axis from 0 to 900 gives (None, 400).

        Values are known from two sources: the retained steps, and a time axis itself. `cursors` gives the time before
        which each member's values are already in the axis.
        """
        rows = []
        for member in sorted(absent.values(), key=lambda it: (it.status == "left", len(it.name), it.name)):
            # (0, 0) means that nothing is retained: `since` 0 is no known gap at the start, and `until` 0 is no values
            # at all
            since, until = self._retained.span(member.node, starts) or (0, 0)
            # the axis has the values before the cursor, and the retained steps join them without a gap
            if (cursor := cursors.get(member.node, 0)) > max(since - 1, starts.start):
                since, until = 0, max(until, cursor)
            if since > starts.start or until < starts.stop:
                held = {"since": since if since > starts.start else None, "until": int(until) or None}
                rows.append({"name": member.name, "status": member.status, **held})
        return {"nodes": rows[:_INCOMPLETE_MAX], "total": len(rows)} if rows else {}

    async def _fetch_samples(
        self, query: SampleQuery, on_sample: Callable[[Member, NodeSample], None], timeout_s: float, only: str = ""
    ) -> dict[str, MissingAnswer]:
        """Request a sample from each live member, or from the member `only`, and pass each sample to `on_sample`.

        The requests go out in batches, which bounds the memory for replies.

        Returns:
            The reason for each missing reply, by member name.
        """
        members = [
            it for it in _by_name(self._cluster.view()).values() if it.status == "alive" and only in ("", it.name)
        ]
        missing: dict[str, MissingAnswer] = {}
        window, known = asyncio.Semaphore(_BATCHES_AT_ONCE), self._cluster.view().members

        def merge(batch: list[Member], replies: Mapping[str, Any]) -> None:
            for member in (each for each in batch if each.name in replies):
                try:
                    sample = msgspec.msgpack.decode(replies[member.name], type=NodeSample)
                except (ValueError, TypeError, RecursionError) as error:
                    missing[member.name] = MissingAnswer("failed", f"the answer cannot be read: {error}")
                else:
                    # `departed` has the steps that this member holds for stopped members
                    for node, steps in sample.departed.items() if not only else ():
                        # a stand-in for a member that the view has forgotten; its name is its id without the last "-"
                        # part
                        gone = known.get(node) or Member(node, node.rpartition("-")[0], "left", (0, 0), {}, {})
                        if gone.status != "alive":
                            on_sample(gone, NodeSample(sample.version, sample.at, steps))
                    on_sample(member, sample)

        async def fetch_batch(batch: list[Member]) -> None:
            cursors = {member.node: query.cursors.get(member.node, 0) for member in batch}
            async with window:
                batch_query = msgspec.structs.replace(query, cursors=cursors)
                result = await self._cluster.samples(batch_query, list(cursors), timeout_s)
                missing.update(result.missing)
                await self._compute(lambda: merge(batch, result.answers))

        await asyncio.gather(
            *(fetch_batch(members[index : index + _BATCH]) for index in range(0, len(members), _BATCH))
        )
        return missing

    # -- the reply

    def _build(
        self, query: _OverviewQuery, axis: TimeAxis, selected: _Selection | None, problems: ProblemList
    ) -> dict[str, Any]:
        """Assemble the overview from the cached rounds, the current view and the problems."""
        recent: _RecentRound = self._recent.value
        view, now = self._cluster.view(), self._wall()
        self._directory.on_view(view)
        me = next(member.name for member in view.members.values() if member.me)
        period = recent.figures if selected is None else selected.during
        shown = period.narrowed(query.node)
        marks = ProblemMarks(problems)
        nodes = self._nodes(view, recent, period, query.node, marks)
        lost = lost_instances(recent.changes, [name for name, row in nodes.items() if row["status"] == "dead"])
        current = self._services(recent.figures, "", lost, marks)
        services = current if shown is recent.figures else self._services(shown, query.node, lost, marks)
        listed = [name for name in services if query.service in ("", name)][:_SERVICES_MAX]
        total = sum(row["status"] != "left" for row in nodes.values())
        replied = sum(row["status"] == "alive" and name in recent.versions for name, row in nodes.items())
        status = cluster_status(problems, nodes, current, recent.changes)
        status |= {"coverage": f"{replied} of {total} nodes answered", "answered": replied, "total": total}
        start, before = now - query.last, selected.before if selected else None
        return {
            "cluster": self._name,
            "served_by": me,
            "at": round(now, 1),
            "collected_at": recent.at and round(recent.at, 1),
            "status": status,
            "figures": shown.services.get(query.service, ServiceTraffic().figures()) if query.service else shown.total,
            "timeline": {
                "start": math.ceil(start),
                "end": math.ceil(now),
                "step_s": axis.step_s,
                "points": axis.points(query.service),
                "incomplete": axis.incomplete,
            },
            "changes": {each["id"]: _change_row(each) for each in recent.changes if each["at"] >= start},
            "services": {name: services[name] | {"spark": axis.spark(name)} for name in listed},
            "services_total": len(services),
            "nodes": nodes,
            "needs": attention_items(problems),
            # count the root problems: `under` names the problem that explains this one
            "needs_total": sum(not (each.silenced or each.under) for each in problems) + problems.omitted,
            "marks": marks.others(),
            "moved": largest_changes(before.narrowed(query.node), shown, query.service) if before else None,
            "range_incomplete": selected.incomplete if selected else {},
        }

    def _nodes(
        self, view: View, recent: _RecentRound, period: PeriodFigures, detailed: str, marks: ProblemMarks
    ) -> dict[str, dict[str, Any]]:
        """Return a row for each member. In a large cluster, only the node `detailed` gets its figures."""
        offered = collections.defaultdict(list)
        for instance in self._directory.index.every():
            offered[instance.node].append(instance.service)
        members, rows = _by_name(view), {}
        for name, member in members.items():
            row = rows[name] = node_row(member, recent.missing.get(name), marks)
            row["version"], row["services"] = recent.versions.get(name), sorted(set(offered[member.node]))[:50]
            if name in period.nodes and (len(members) <= _SMALL_CLUSTER or name == detailed):
                row |= period.of_node(name)
        return rows

    def _services(
        self, period: PeriodFigures, node: str, lost: Mapping[str, int], marks: ProblemMarks
    ) -> dict[str, dict[str, Any]]:
        """Return the services of the cluster or of one node, the worst first."""
        # Also list the services that had traffic but have no instance. A name in parentheses, such as "(other)", is a
        # placeholder of the metrics.
        instances: dict[str, list[Any]] = {name: [] for name in period.services if not node and name[:1] != "("}
        for instance in self._directory.index.every():
            if _CHILD in instance.capabilities:
                instances.pop(instance.service, None)
            elif node in ("", instance.node_name):
                instances.setdefault(instance.service, []).append(instance)
        idle = ServiceTraffic().figures()
        rows = {
            name: service_row(name, found, 0 if node else lost.get(name, 0), period.services.get(name, idle), marks)
            for name, found in instances.items()
        }
        return dict(sorted(rows.items(), key=lambda it: (LEVELS.index(it[1]["level"]), -it[1]["errors"], it[0])))


def _read_query(payload: Any) -> _OverviewQuery:
    try:
        query = msgspec.convert(payload or {}, _OverviewQuery, strict=False)
    except msgspec.ValidationError as error:
        raise BadRequest(f"the request cannot be read: {error}", hint="give last, from and to in seconds") from None
    if (query.start or query.end) and not (query.start and query.end and 0 <= query.end - query.start <= 31 * 86400):
        raise BadRequest(f"from={query.start}, to={query.end}", hint="give both, in order, at most 31 days apart")
    return query


def _by_name(view: View) -> dict[str, Member]:
    """Return the members in the order of their names. A restarted node hides its predecessor."""
    # By length first, so that n2 precedes n10. A living member comes last among equal names, and so wins.
    ordered = sorted(view.members.values(), key=lambda it: (len(it.name), it.name, it.status in ("alive", "suspect")))
    return {member.name: member for member in ordered}


def _change_row(change: Mapping[str, Any]) -> dict[str, Any]:
    # the field of the entry that names a node; None for other kinds
    about = {"member": "subject", "deployment": "subject", "leader": "subject", "service": "actor"}.get(change["kind"])
    return {
        **{key: change[key] for key in ("at", "kind", "subject", "text", "actor", "cause")},
        "level": {"error": "bad", "warning": "warn"}.get(change["level"], "ok"),
        "node": about and change[about],
    }
