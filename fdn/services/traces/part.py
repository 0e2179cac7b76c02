"""The traces part: it fetches and keeps the traces of this node's symptoms, and serves the `fdn.trace.*` requests.

A *symptom* is a reason to keep a trace, such as a slow or failed call. The trace's spans are scattered over the nodes'
*rings*: in-memory buffers of recent spans, which soon overwrite them. A background task therefore fetches them
promptly, following each span's peer from node to node. It fetches again later, because spans that are still running are
not in a ring yet.

The call that begins a trace has no trace id in its caller's record. Only the call id links that record to the
handler's, so a search key is a trace id or a call id. `_keep` names a symptom's trace by the first of these that
exists:

- The symptom's own trace id.
- The trace id in the handler's record of the symptom's call.
- An id that is derived from the call id, or a random id without a call.

A trace that is stored under a derived id keeps that id, even if a later fetch finds the real one.
"""

import asyncio
import collections
import contextlib
import itertools
import logging
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import msgspec

from fdn.errors import BadRequest, NotFound, Unreachable
from fdn.messages.offers import decode_offers
from fdn.messages.spans import Symptom
from fdn.messages.subject_matching import PatternTrie, is_pattern
from fdn.registry.system.change_recorder import CodeDeployment, own_deployment
from fdn.runtime.control.cluster_query import ClusterQuery, gather
from fdn.runtime.control.request_dispatch import responds_to
from fdn.runtime.diagnostics.loaded_code import LOADED
from fdn.runtime.membership.view import View
from fdn.runtime.parts.part import Part
from fdn.scopes.background import done_within, start_task, stop_task
from fdn.scopes.context import new_trace
from fdn.services.traces.requests import GetTrace, ListErrors, ListTraces, ReadSpans, TraceListing, TraceStory
from fdn.services.traces.search import RingSearch
from fdn.services.traces.store import TraceStore, TraceSummary
from fdn.services.traces.tree import SpanRecord, assemble, flatten
from fdn.transports.offload import offload

__all__ = ("TraceStats", "TracesPart")

_log = logging.getLogger(__name__)
_QUERY_ALL_MAX: Final = 16  # in a larger cluster, a fetch queries only the nodes that the spans point to
_BATCH_MAX: Final = 128  # symptoms in one fetch
_REFETCHES_MAX: Final = 4096
_REFETCH_DELAYS_S: Final = (1.0, 8.0, 60.0)  # the delays of later fetches, which find the spans that were still running
_FETCH_INTERVAL_S: Final = 0.25  # between fetches, so that a burst of symptoms shares its requests
_STEPS_MAX: Final = 32  # rounds in which one fetch follows spans to further nodes
_RECORDS_MAX: Final = 4000  # in one reply, unless the settings allow one trace more


@dataclass(frozen=True, slots=True)
class TraceStats:
    """The state of tracing on one node."""

    ring_s: float  # age of the oldest span in the ring
    kept: int
    kept_bytes: int
    skipped: int  # symptoms above `traces.kept_per_method`


class _SpansReply(NamedTuple):
    """One member's reply to `ReadSpans`."""

    records: list[SpanRecord]
    receivers: list[str]  # members that may have received the node's casts and events


class _GroupRow(msgspec.Struct):
    """One error group, as members exchange it and `fdn errors` lists it."""

    type: str
    message: str
    file: str
    line: int
    function: str
    code: str
    target: str
    count: int
    first_at: float
    last_at: float
    trace_id: str
    nodes: list[str]
    module: str = ""
    digest: str = ""  # the module's digest on the node with the last failure
    deployment: CodeDeployment | None = None  # the earliest deployment among the failing nodes
    clients: list[str] = []  # the failing clients, whose nodes are not in `nodes`


class TracesPart(Part):
    """The traces part, which is loaded by the node's first symptom or the first request."""

    async def start(self) -> None:
        self._settings = settings = self.kernel.settings.section("traces")
        self._ring = self.kernel.recorder.spans
        self._search = RingSearch(self.kernel, settings.trace_spans_max)
        self._store = TraceStore(settings.kept_per_method, settings.kept_bytes_max)
        self._refetches: list[tuple[float, int, Symptom]] = []  # due time, fetches so far, symptom
        # `_caught_up` is set between two batches, and listings wait for it. `_wakeup` signals a new symptom.
        self._caught_up = asyncio.Event()
        self._wakeup = asyncio.Event()
        self._task = start_task(self._keep_forever(), name="fdn-traces")
        # None means that no traces are kept. Otherwise `_wake` replaces the callback that loads this part.
        if self._ring.on_symptom is not None:
            self._ring.on_symptom = self._wake

    async def close(self) -> None:
        self._ring.on_symptom = None
        await stop_task(self._task)

    def stats(self) -> TraceStats:
        oldest = self._ring.entries[0] if self._ring.entries else None
        # Fields 1 and 2 of a span are its start and its duration, so their sum is its end.
        ended_at = sum(oldest[1:3]) if isinstance(oldest, tuple) else None if oldest is None else oldest.now
        ring_s = 0.0 if ended_at is None else self.kernel.loop.time() - ended_at
        return TraceStats(ring_s, sum(1 for _ in self._store), self._store.bytes, self._ring.skipped)

    # -- fetching and keeping traces

    def _wake(self) -> None:
        if not self._wakeup.is_set():
            # The ring calls this from any thread, so the event is set on this part's loop.
            self.kernel.host.post(self._wakeup.set)

    async def _keep_forever(self) -> None:
        """Fetch the traces of new symptoms and of due refetches, in batches, until cancelled."""
        loop, symptoms = asyncio.get_running_loop(), self._ring.symptoms
        while True:
            self._wakeup.clear()
            if not symptoms:
                self._caught_up.set()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(self._refetches[0][0] if self._refetches else None):
                        await self._wakeup.wait()
            batch = [(0, symptoms.popleft()) for _ in range(min(len(symptoms), _BATCH_MAX))]
            while (
                self._refetches and self._refetches[0][0] <= loop.time() + _FETCH_INTERVAL_S and len(batch) < _BATCH_MAX
            ):
                batch.append(self._refetches.pop(0)[1:])
            self._caught_up.clear()
            try:
                await self._keep(batch)
            except Exception:
                _log.exception("the traces of %d symptoms were not kept", len(batch))
            self._caught_up.set()
            self._refetches.sort(key=lambda refetch: refetch[0])
            del self._refetches[_REFETCHES_MAX:]
            await asyncio.sleep(_FETCH_INTERVAL_S)

    async def _keep(self, batch: list[tuple[int, Symptom]]) -> None:
        """Fetch and store the traces of a batch of symptoms, each given with its number of earlier fetches.

        A symptom's trace is fetched a second time, and further times while it is incomplete.
        """
        view = self.kernel.control.last_view
        is_small = len(view.offers) <= _QUERY_ALL_MAX and not view.few_links
        own = [await self._search.records([it.entry] if it.entry else []) for _, it in batch]
        # `own` has this node's record of each symptom, if any. Without a trace id, search by the call id; 0 means none.
        keys = {it.trace_id or mine[0].call_id for (_, it), mine in zip(batch, own, strict=True)} - {0}
        nodes = {self.kernel.identity.name, *(record.peer for mine in own for record in mine)}
        nodes |= {member.name for member in view.members.values() if is_small and member.reachable}
        traces: dict[str, set[SpanRecord]] = {}
        # In a huge cluster that is overloaded, every member has slow calls, and would add its fetch to their cause.
        if not (self.kernel.control.is_huge() and self.kernel.control.saves_work()):
            traces, _ = await self._fetch(keys, nodes, ClusterQuery(timeout_s=1.0), kept=False)
        begun = {record.call_id: trace_id for trace_id, records in traces.items() for record in _roots(records)}
        for (fetches, symptom), mine in zip(batch, own, strict=True):
            call_id = mine[0].call_id if mine else 0
            unnamed = f"{call_id:016x}"[::-1] * 2 if call_id else new_trace().hex()
            trace_id = symptom.trace_id.hex() or begun.get(call_id) or unnamed
            if trace_id != unnamed or not call_id:
                # A derived id is not remembered, so that a later fetch can still find the real one.
                symptom.trace_id = bytes.fromhex(trace_id)
            stored = self._store.of_kind(symptom.kind)
            if fetches and mine and trace_id not in stored and unnamed not in stored:
                continue  # newer traces have evicted it
            before = stored[trace_id].records if trace_id in stored else ()
            records = self._bounded({*mine, *traces.get(trace_id, ()), *before})
            if records:
                self._store.put(symptom.kind, symptom.cause, unnamed if unnamed in stored else trace_id, records)
            if fetches < len(_REFETCH_DELAYS_S) and not (fetches and _is_complete(records)):
                self._refetches.append((self.kernel.loop.time() + _REFETCH_DELAYS_S[fetches], fetches + 1, symptom))
            await asyncio.sleep(0)  # heartbeats share this loop

    async def _fetch(
        self, keys: set[bytes | int], nodes: set[str], query: ClusterQuery, *, kept: bool
    ) -> tuple[dict[str, set[SpanRecord]], dict[str, Any]]:
        """Fetch the spans of `keys` from `nodes`, and then from the nodes that those spans point to.

        Args:
            keys: Trace ids and call ids.
            nodes: The names of the members to query first.
            query: Gives the timeout. If it names nodes, no possible receivers of casts and events are added.
            kept: Whether members search their kept traces as well as their rings.

        Returns:
            The records by trace id, and a dict of the members that have `answered` or are `missing`.
        """
        view = self.kernel.control.last_view
        members = {member.name for member in view.members.values()}
        is_partial = any(member.reachable and member.name not in nodes for member in view.members.values())
        # Allow `receivers_max` further nodes, unless all reachable members are included or the query names its nodes.
        nodes, nodes_max = set(nodes), len(nodes) + self._settings.receivers_max * (is_partial and not query.nodes)
        # For each node, `wanted` has the keys to request from it, and `requested` those that it has replied to.
        wanted = {node: set(keys) for node in nodes & members}
        requested: dict[str, set[bytes | int]] = collections.defaultdict(set)
        traces: dict[str, set[SpanRecord]] = collections.defaultdict(set)
        missing: dict[str, Any] = {}
        for _ in range(_STEPS_MAX):
            due = {
                node: new for node, each in wanted.items() if node not in missing and (new := each - requested[node])
            }
            if not due:
                break
            step = ReadSpans(list(set().union(*due.values())), kept, timeout_s=query.timeout_s)
            step.receivers = len(nodes) < nodes_max
            replies, unanswered = await self._request_spans(step, sorted(due))
            missing |= unanswered
            for node, (records, receivers) in replies.items():
                requested[node].update(step.keys)
                nodes.update([name for name in receivers if name not in nodes][: nodes_max - len(nodes)])
                for record in records:
                    if re.fullmatch("([0-9a-f]{32})?", record.trace_id):
                        traces[record.trace_id].add(record)
            for trace_id, found in traces.items():
                if trace_id:
                    for node in (nodes | {record.peer for record in found}) & members:
                        wanted.setdefault(node, set()).add(bytes.fromhex(trace_id))
                    for root in _roots(found):
                        # The first caller's record has no trace id, so request it by its call id. It arrives in
                        # `traces[""]`.
                        wanted.get(root.peer, set()).add(root.call_id)
        callers = {record.call_id: record for record in traces[""]}
        for found in traces.values():
            found.update([callers[root.call_id] for root in _roots(found) if root.call_id in callers])
        return traces, {"answered": sorted(requested.keys() - missing.keys()), "missing": missing}

    async def _request_spans(self, query: ReadSpans, nodes: list[str]) -> tuple[dict[str, Any], dict[str, Any]]:
        """Request spans from each member, directly or through its relay. Return the replies and the missing members."""
        members = self.kernel.control.last_view.members.values()
        # `via` lists the relays through which a member is reached. `behind` makes a relay forward the request.
        relays = {it.name: it.via[0] for it in members if len(it.via) == 1 and it.name in nodes}
        steps = [msgspec.structs.replace(query, nodes=[node for node in nodes if node not in relays])]
        steps += [msgspec.structs.replace(query, nodes=[relay], behind=node) for node, relay in relays.items()]
        results = await asyncio.gather(*(gather(self, ReadSpans.NAME, step, _SpansReply) for step in steps))
        replies, missing = dict[str, Any](), dict[str, Any]()
        for step, (found, coverage) in zip(steps, results, strict=True):
            replies |= {step.behind or node: records for node, records in found.items()}
            missing |= {step.behind or node: why for node, why in coverage["missing"].items()}
        return replies, missing

    def _bounded(self, records: Iterable[SpanRecord]) -> list[SpanRecord]:
        """Deduplicate records, and limit them to `trace_spans_max`.

        Failures are kept first, and then the longest spans, because a long span's ancestors are long too.
        """
        distinct = {
            (it.node, it.activity, it.span_id, it.call_id, it.target, it.seconds or it.at, it.client_id): it
            for it in records
        }
        ordered = sorted(distinct.values(), key=lambda it: (it.failure is None, -it.seconds, it.call_id))
        return ordered[: self._settings.trace_spans_max]

    # -- requests

    @responds_to(ReadSpans)
    async def _spans(self, query: ReadSpans) -> _SpansReply:
        """Return this node's records for some keys, or as a relay those of the member `query.behind`."""
        if query.behind:
            # The shorter timeout lets the relay reply before its requester gives up.
            onward = msgspec.structs.replace(query, nodes=[query.behind], behind="", timeout_s=query.timeout_s * 0.8)
            replies, coverage = await gather(self, ReadSpans.NAME, onward, _SpansReply)
            if not replies:
                raise Unreachable(f"the relay got no spans{_unanswered(coverage)}")
            return _SpansReply(*replies.popitem()[1])
        records = await self._search.find([key for key in query.keys if key])
        if query.kept:
            ids = {key.hex() for key in query.keys if isinstance(key, bytes)}
            records += {record for kept in self._store if kept.summary.trace_id in ids for record in kept.records}
        receivers = []
        if records and query.receivers:
            casts, events = (list(self.kernel.recorder.tables[it].meters) for it in ("cast.out", "event.out"))
            receivers = _possible_receivers(self.kernel.control.last_view, casts, events)
        return _SpansReply(records[: max(_RECORDS_MAX, 2 * self._settings.trace_spans_max)], receivers)

    @responds_to(GetTrace)
    async def _get(self, query: GetTrace) -> dict[str, Any]:
        """Fetch and assemble one trace, by its id, a prefix of its id, or a traceparent header."""
        given = re.fullmatch(r"(?:00-)?([0-9a-f]{4,32})(?:-[0-9a-f]{16}-[0-9a-f]{2})?", query.trace_id.strip().lower())
        if given is None:
            raise BadRequest(f"{query.trace_id[:80]!r} is not a trace id", hint="pass 4 to 32 hex digits")
        trace_id = given[1]
        if len(trace_id) < 32:
            listed = await self._list(ListTraces(prefix=trace_id, timeout_s=query.timeout_s))
            rows = listed["traces"]
            if len(rows) != 1:
                kind = BadRequest if rows else NotFound
                raise kind(
                    f"{len(rows)} kept traces begin with {trace_id}{_unanswered(listed)}", hint="pass all 32 digits"
                )
            trace_id = rows[0].trace_id
        nodes = set(query.nodes or (member.name for member in self.kernel.control.last_view.members.values()))
        traces, coverage = await self._fetch({bytes.fromhex(trace_id)}, nodes, query, kept=True)
        records = self._bounded(record for found in traces.values() for record in found)
        if not records:
            hint = "`fdn trace ls` lists the kept traces; raise traces.spans_max to hold other traces longer"
            raise NotFound(f"no node has a span of trace {trace_id}{_unanswered(coverage)}", hint=hint)
        if query.records:
            coverage["records"] = records
        truncated = len(records) == self._settings.trace_spans_max
        return {"trace_id": trace_id, **assemble(records), "truncated": truncated, **coverage}

    @responds_to(TraceStory)
    async def _story(self, query: TraceStory) -> Any:
        """Return the spans that mention a key, and all other spans of their traces, as a flat list."""
        if query.local:
            return await self._search.find([query.key])
        replies, coverage = await gather(self, query.NAME, query, list[SpanRecord])
        found = {record for records in replies.values() for record in records}
        ids = {query.key, *query.trace_ids, *(record.trace_id for record in found)}
        keys: set[bytes | int] = {bytes.fromhex(each) for each in ids if re.fullmatch("[0-9a-f]{32}", each)}
        traces, later = await self._fetch(keys, set(replies), query, kept=True)
        found = found.union(*traces.values())
        # Records without ids are limited apart from the others: the newest are kept.
        untraced = {record for record in found if not record.span_id and not record.call_id}
        records = self._bounded(found - untraced)
        spans = flatten([*records, *sorted(untraced, key=lambda it: it.at)[-self._settings.trace_spans_max :]])
        truncated = max(len(records), len(untraced)) >= self._settings.trace_spans_max
        return {"spans": spans, "truncated": truncated, "missing": coverage["missing"] | later["missing"]}

    async def _catch_up(self, query: TraceListing) -> None:
        """Wait briefly until pending symptoms are stored, so that a listing includes the latest failure."""
        if self._ring.symptoms:
            self._caught_up.clear()
        await done_within(query.timeout_s / 2, self._caught_up.wait())

    @responds_to(ListTraces)
    async def _list(self, query: ListTraces) -> Any:
        """List the kept traces of this node, or merge the lists of all members."""
        if query.local:
            await self._catch_up(query)
            return _select_summaries((kept.summary for kept in self._store), query), self._ring.skipped
        replies, coverage = await gather(self, query.NAME, query, tuple[list[TraceSummary], int])
        rows = _select_summaries((row for found, _ in replies.values() for row in found), query)
        skipped = sum(skipped for _, skipped in replies.values())
        return {"traces": rows, "skipped": skipped, "truncated": len(rows) == query.limit, **coverage}

    @responds_to(ListErrors)
    async def _errors(self, query: ListErrors) -> Any:
        """List the error groups of this node, or merge the groups of all members."""
        if query.local:
            await self._catch_up(query)
            own = {kind: group for kind, group in self._ring.groups.copy().items() if query.covers(group.target)}
            versions = await offload(_versions, {group.failure.file for group in own.values()}) if own else {}
            deployment = own_deployment(self.kernel.journal, self.kernel.identity.name)
            return [
                _GroupRow(
                    **msgspec.structs.asdict(await self._search.with_code(group.failure)),
                    target=group.target,
                    count=group.count,
                    first_at=self._search.wall(group.first),
                    last_at=self._search.wall(group.last),
                    # Prefer the trace of the group that was stored last.
                    trace_id=next(reversed(self._store.of_kind(kind)), group.trace_id.hex()),
                    nodes=[self.kernel.identity.name] * group.is_own,
                    clients=list(group.clients),
                    **versions.get(group.failure.file, {}),
                    deployment=deployment if group.is_own else None,
                )
                for kind, group in own.items()
            ]
        replies, coverage = await gather(self, query.NAME, query, list[_GroupRow])
        groups: dict[object, _GroupRow] = {}
        for row in sorted((row for rows in replies.values() for row in rows), key=lambda row: -row.last_at):
            # Hosts may install the same code in different folders.
            group = groups.setdefault(
                (row.type, row.file.rpartition("/")[2] or row.target, row.function, row.line), row
            )
            if group is not row:
                group.count += row.count
                group.first_at, group.nodes = min(group.first_at, row.first_at), sorted({*group.nodes, *row.nodes})
                group.clients = sorted({*group.clients, *row.clients})
                known = filter(None, (group.deployment, row.deployment))
                group.deployment = min(known, key=lambda it: it.at, default=None)
        return {"groups": list(groups.values())[: query.limit], "truncated": len(groups) > query.limit, **coverage}


def _versions(files: Iterable[str]) -> dict[str, dict[str, Any]]:
    """Return the name and the digest of the module that was loaded from each file."""
    return {file: {"module": it.name, "digest": it.digest} for file in files if (it := LOADED.at(file))}


def _unanswered(coverage: dict[str, Any]) -> str:
    return f" (no answer from {', '.join(coverage['missing'])})" if coverage["missing"] else ""


def _roots(records: Iterable[SpanRecord]) -> list[SpanRecord]:
    """Return the handler records that began their trace. Their callers' records have no trace id."""
    return [record for record in records if record.activity == "call.in" and record.call_id and not record.parent_id]


def _is_complete(records: Collection[SpanRecord]) -> bool:
    """Return whether a trace looks complete: every parent is present, and callers and handlers are equal in number."""
    sides = collections.Counter(record.activity for record in records)
    spans = {record.span_id for record in records if record.is_handler}
    has_parents = all(record.parent_id in spans for record in records if record.parent_id)
    return bool(records) and has_parents and sides["call.out"] == sides["call.in"]


def _select_summaries(rows: Iterable[TraceSummary], query: ListTraces) -> list[TraceSummary]:
    """Filter and order summaries. If several nodes have kept one trace, the longest summary represents it."""
    causes = {"slow": {"slow", "deadline"}, "errors": {"error", "deadline"}}.get(query.only)
    merged: dict[str, TraceSummary] = {}
    for row in sorted(rows, key=lambda row: (-row.duration_ms, -len(row.nodes))):
        is_wanted = causes is None or not causes.isdisjoint(row.causes)
        if is_wanted and row.trace_id.startswith(query.prefix) and any(map(query.covers, row.targets)):
            first = merged.get(row.trace_id, row)
            merged[row.trace_id] = msgspec.structs.replace(first, causes=sorted({*first.causes, *row.causes}))
    return sorted(merged.values(), key=lambda row: -(row.duration_ms if query.only == "slow" else row.at))[
        : query.limit
    ]


def _possible_receivers(view: View, methods: Collection[str], subjects: Collection[str]) -> list[str]:
    """Name the members that serve a method or subscribe to a subject. Targets with few receivers come first.

    Sending a cast or event usually records no span, so no record of a trace names these members.
    """
    subscribers, servers = PatternTrie[str](), collections.defaultdict[str, list[str]](list)
    for member in view.members.values() if methods or subjects else ():
        offers = decode_offers(view.offers.get(member.node, b""))
        for interest in offers.interests:
            if is_pattern(interest.pattern):
                subscribers.add(interest.pattern, member.name)
        for service in offers.services:
            servers[service.name].append(member.name)
    groups = [servers[method] + servers[method.rpartition(".")[0]] for method in methods]
    groups += map(subscribers.matching, subjects)
    groups.sort(key=len)
    return list(dict.fromkeys(itertools.chain.from_iterable(groups)))
