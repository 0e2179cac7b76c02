"""The store of all supervision trees, on the leader of their partition. It also assigns children to nodes.

It drives one `SupervisionTree` for each tree, from the reports of the nodes (`HostReport`) and from users' requests.
Every reply waits until a majority has all changes so far, so a node never starts a run that a new leader would not
know.

Rows:

    t/NAME           a tree's header       d/NAME/NUMBER    a death
    s/NAME           its specification     run              the number of the last run
    c/PATH           a child's record      order/...        the replies to idempotent requests
"""

import asyncio
import collections
import contextlib
import functools
import hashlib
import itertools
import logging
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, TypeAlias, get_args

import msgspec

from fdn.errors import BadRequest, Conflict, Denied, NotFound, Overloaded
from fdn.registry.instance import Instance
from fdn.runtime.parts.trends import counted, rough_duration
from fdn.scopes.context import HEADERS_BYTES_MAX, unpack_headers
from fdn.services.partitions.tenant import Table
from fdn.services.supervision.messages import ChildRun, HostReport, TreeRequest, TreeStoreMessage
from fdn.services.supervision.requests import (
    ChangeTree,
    ChildDeath,
    ChildList,
    ChildSpec,
    DeathPage,
    ListChildren,
    ReadDeaths,
    ScaleTree,
    SpawnTree,
    StopTree,
)
from fdn.services.supervision.restart_strategies import ChildRecord, SupervisionTree, TreeEntry, scaled
from fdn.services.supervision.settings import SupervisionSettings
from fdn.warnings.problems import Problem

__all__ = ("TreeStore",)

_log = logging.getLogger(__name__)
_PAGE_MAX: Final = 500
_LISTED_MAX: Final = 2000
_STARTUP_GRACE_S: Final = 0.5  # a new leader waits this long for all hosts, so that the first does not get every child
_UNPLACED_S: Final = 10.0
_STORM_RESTARTS_MIN: Final = 3
_LOSSES_MIN: Final = 3
_encode: Final = msgspec.msgpack.encode
_decode: Final = msgspec.msgpack.decode
_AnyTreeRequest: TypeAlias = SpawnTree | ChangeTree | ScaleTree | ListChildren | StopTree | ReadDeaths
_REQUESTS: Final = {each.NAME: each for each in get_args(_AnyTreeRequest)}


class _Header(msgspec.Struct):
    """The stored metadata of one tree. `token` identifies the `spawn` call that created it."""

    token: str = ""
    deaths_before: int = 0  # the deaths of earlier trees with this name
    deaths_count: int = 0
    ended_at: float = 0.0
    headers: dict[str, str] | None = None  # the headers of the `spawn` call
    pending: ChildSpec | None = None  # the new specification of a change that has not been applied yet
    unscaled: bytes = b""  # the digest of the specification before its first scaling


class TreeStore:
    """The tenant of the trees' partition. It exists for one leadership.

    Args:
        table: The tenant's rows.
        settings: The limits and timings of supervision.
        wall: Returns the seconds since 1970.
        candidates: Returns the instances that may run a child, each with its rank. A lower rank is better.
    """

    def __init__(
        self,
        table: Table,
        settings: SupervisionSettings,
        wall: Callable[[], float],
        candidates: Callable[[ChildSpec], Sequence[tuple[Any, Instance]]],
    ) -> None:
        self._table, self._settings, self._wall, self._candidates = table, settings, wall, candidates
        self._loop = asyncio.get_running_loop()
        self._trees: dict[str, SupervisionTree] = {}
        self._headers: dict[str, _Header] = {}
        self._assigned: dict[str, dict[int, TreeEntry]] = collections.defaultdict(dict)  # by node and run
        # each node's last report
        self._hosts: dict[str, HostReport] = {}
        # The children that no node can run yet, and since when.
        self._unplaced: dict[TreeEntry, float] = {}
        # by tree: the wall time of its next restart or its expiry, and the timer
        self._timers: dict[str, tuple[float, asyncio.TimerHandle]] = {}
        self._events: dict[str, asyncio.Event] = {}  # wake long polls: by node id, or by "/" and a tree's name
        # The default is MessagePack for 0.
        self._last_run: int = _decode(table.get("run") or b"\0")
        for key, value in self._rows("t/"):
            name, header = key[2:], _decode(value, type=_Header)
            spec = _decode(table.get(f"s/{name}") or b"", type=ChildSpec)
            # The last row is the root's record. b"\x80" is an empty MessagePack map: a record with all defaults.
            rows = [*self._rows(f"c/{name}/"), (f"c/{name}", table.get(f"c/{name}") or b"\x80")]
            tree = SupervisionTree(
                spec, {key[2:]: _decode(it, type=ChildRecord) for key, it in rows}, header.deaths_count
            )
            self._trees[name], self._headers[name] = tree, header
            if header.pending is not None:
                tree.change(header.pending)
            for each in tree.leaves:
                if each.record.node:
                    self._assigned[each.record.node][each.record.run] = each
        self._is_in_grace_period = True
        self._grace_timer = self._loop.call_later(_STARTUP_GRACE_S, self._end_grace_period)
        self.advance_all()

    # -- the tenant's interface

    async def handle_request(self, sender: str, request: bytes) -> bytes:
        """Handle a member's report or request. Reply only when a majority has all changes so far."""
        message = _decode(request, type=TreeStoreMessage)
        if isinstance(message, HostReport):
            reply = _encode(await self._on_report(sender, message))
        else:
            with self._table.reply_cache.keeping_refusal(message.order, self._table.write):
                reply = _encode(await self._on_request(message))
        # An empty write waits until all earlier writes are committed.
        await self._table.write({})
        return reply

    def on_members(self, alive: frozenset[str]) -> None:
        """Record the children of dead nodes as lost, so that their supervisors restart them."""
        self._hosts = {node: report for node, report in self._hosts.items() if node in alive}
        gone = [child for node in sorted(self._assigned.keys() - alive) for child in self._assigned.pop(node).values()]
        for name, count in collections.Counter(it.record.node_name for it in gone).items():
            text = "node %s has gone with %s; if it is only cut off, a replaced child may run twice for %g s"
            _log.warning(text, name, counted(count, "run"), self._settings.silence_s)
        now = self._wall()  # one time for all, so that they restart together
        for child in gone:
            self._tree_of(child).on_node_death(child, f"node {child.record.node_name} has gone", now)
        self._advance(*map(_name_of, gone))

    def holders(self) -> set[str]:
        """Return the nodes that run children."""
        return {*self._assigned}

    def close(self) -> None:
        """Cancel the timers."""
        self._grace_timer.cancel()
        while self._timers:
            self._timers.popitem()[1][1].cancel()

    # -- for the part

    def advance_all(self, *, unplaced_only: bool = False) -> None:
        """Advance each tree, or only those with unplaced children, because the nodes or the clock have changed."""
        self._advance(*(map(_name_of, self._unplaced) if unplaced_only else self._trees))

    def idle_s(self) -> float:
        """Return the seconds until the next restart or expiry."""
        return min((at for at, _ in self._timers.values()), default=math.inf) - self._wall()

    def problems(self) -> Iterator[Problem]:
        """Report supervisors that have given up or restart often, and children that lose their nodes or find none."""
        now = self._wall()
        for each in (it for tree in self._trees.values() for it in tree.entries.values() if not it.spec.function):
            facts: dict[str, Any] = {"subject": each.path, "look": f"fdn actor tree {_name_of(each)}"}
            recent = [at for at in each.record.recent if now - at < each.spec.within_s]
            if each.record.state == "failed":
                sentence = f"supervisor {each.path} has given up"
                yield Problem(
                    kind="tree_failed", level="critical", sentence=sentence, reason=each.record.reason, **facts
                )
            elif len(recent) >= _STORM_RESTARTS_MIN and not self._headers[_name_of(each)].ended_at:
                span_s, worst = now - recent[0], max(each.children, key=lambda it: it.record.restarts)
                yield Problem(
                    kind="restart_storm",
                    sentence=f"supervisor {each.path} made {counted(len(recent), 'restart')} "
                    f"in the last {rough_duration(span_s)}",
                    reason=f"{worst.path}: {worst.record.reason}",
                    numbers={"restarts": len(recent), "window_s": round(span_s, 1)},
                    **facts,
                )
            elif failing := [it for it in _live_children(each) if it.recent_failures(now) >= _STORM_RESTARTS_MIN]:
                record = failing[0].record
                yield Problem(
                    kind="restart_storm",
                    sentence=f"supervisor {each.path} has a child that failed {record.failures} times in a row",
                    reason=f"{failing[0].path}: {record.reason}",
                    numbers={"restarts": record.failures},
                    **facts,
                )
            # The copies of one child share a name, and so one problem.
            losing = {it.spec.name: it for it in _live_children(each) if it.record.recent_losses(now) >= _LOSSES_MIN}
            for name, child in losing.items():
                yield Problem(
                    kind="child_loses_nodes",
                    subject=f"{each.path}/{name}",
                    sentence=f"the node of the child {child.path} has died {child.record.losses} times",
                    reason="the child may kill its process; isolated=True gives it a process of its own",
                    numbers={"losses": child.record.losses},
                    look=facts["look"],
                )
        # The copies of one child share a key, and so one problem.
        waiting = {it.path.rpartition("/")[0] + f"/{it.spec.name}": (it, at) for it, at in self._unplaced.items()}
        for path, (child, since) in waiting.items():
            if now - since > _UNPLACED_S:
                constraints = "".join(f", and fit {it!r}" for it in (child.spec.on, child.spec.match) if it)
                yield Problem(
                    kind="child_without_node",
                    subject=path,
                    sentence=f"no node can run the child {path}",
                    reason=f"a node must be ready, declare {child.spec.function}{constraints}",
                    look=f"fdn actor tree {_name_of(child)}",
                    since=since,
                )

    # -- reports from hosts

    async def _on_report(self, node: str, report: HostReport) -> dict[int, ChildRun] | None:
        """Apply a node's report, and long-poll until its wanted runs differ from its running ones.

        Return the wanted runs by number, or None for an outdated report.
        """
        last, assigned = self._hosts.get(node), self._assigned[node]
        if last is not None and (report.generation, report.number) < (last.generation, last.number):
            return None
        self._hosts[node], touched = report, [*map(_name_of, assigned.values())]
        now = self._wall()
        for run, child in [*assigned.items()]:
            tree, record = self._tree_of(child), child.record
            if record.generation != report.generation:
                tree.on_node_death(assigned.pop(run), f"node {record.node_name} has restarted", now)
            elif (end := report.ended.get(run)) is not None:
                tree.on_death(assigned.pop(run), end.kind, end.reason, now)
            elif run in report.running:
                tree.on_started(child)
            # The node lacks this run, and will not start it. `record.then` is set if the child was being stopped.
            elif run not in report.stopping and (record.state != "starting" or report.is_draining):
                tree.on_death(assigned.pop(run), "stopped" if record.then else "lost", "it had not begun", now)
        self._advance(*touched, *map(_name_of, self._unplaced))

        def wanted() -> set[int]:
            return {run for run, it in assigned.items() if it.record.state != "stopping"} - report.stopping

        await self._until(
            node, lambda: wanted() != report.running or self._hosts.get(node) is not report, report.wait_s
        )
        # If the node was declared gone during the wait, `assigned` is outdated, and the node gets no runs.
        runs = {run: assigned[run] for run in wanted() if self._assigned.get(node) is assigned}
        return {run: self._describe(it, is_new=run not in report.running) for run, it in runs.items()}

    def _describe(self, child: TreeEntry, *, is_new: bool) -> ChildRun:
        """Describe a run for its node. A run that the node already has needs no arguments or headers."""
        return ChildRun(
            path=child.path,
            function=child.spec.function,
            index=child.index,
            arguments=(child.spec.noted or child.spec.arguments) if is_new else b"",
            headers=self._headers[_name_of(child)].headers if is_new else None,
            position=child.position,
        )

    def _end_grace_period(self) -> None:
        self._is_in_grace_period = False
        self.advance_all(unplaced_only=True)

    def _place(self, child: TreeEntry) -> bool:
        """Assign a child to a node with a new run number, and return whether a node was available.

        The best rank wins, and then the fewest children for the node's weight.
        """
        found = self._candidates(child.spec)
        ready = [it for it in found if it[1].node in self._hosts and not self._hosts[it[1].node].is_draining]
        if not ready or (self._is_in_grace_period and any(it.node not in self._hosts for _, it in found)):
            self._unplaced.setdefault(child, self._wall())
            return False
        _, chosen = min(
            ready, key=lambda it: (it[0], (len(self._assigned[it[1].node]) + 1) / it[1].weight, it[1].node_name)
        )
        self._unplaced.pop(child, None)
        self._last_run += 1
        record = child.record
        record.node, record.node_name, record.run = chosen.node, chosen.node_name, self._last_run
        record.generation = self._hosts[chosen.node].generation
        self._assigned[chosen.node][record.run] = child
        return True

    # -- requests from users

    async def _on_request(self, message: TreeRequest) -> object:
        """Carry out an `fdn.child.*` request, and return its result. A retried request acts only once."""
        request: _AnyTreeRequest = _decode(message.payload, type=_REQUESTS[message.name])
        name: str = request.tree.name if isinstance(request, SpawnTree | ChangeTree) else request.name
        if message.function:
            known = [self._trees[name].root.spec] if name in self._trees else []
            specs = [*known, request.tree] if isinstance(request, SpawnTree | ChangeTree) else known
            if not name or any(leaf.function != message.function for spec in specs for leaf in spec.leaves()):
                raise Denied(f"the service {message.function} reaches only trees of its own function", hint="name one")
        # `order` is the request id. If this request has been applied before, this is the token of the tree that it
        # changed.
        token = self._table.reply_cache.find(message.order)
        if token is not None and not isinstance(request, StopTree):
            return None
        # A retried `StopTree` whose tree is gone or was replaced: that tree has ended.
        if token is not None and (name not in self._headers or self._headers[name].token.encode() != token):
            return True
        if isinstance(request, SpawnTree):
            self._spawn(request)
            self._record_applied(message.order, name)
            return None
        if isinstance(request, ListChildren):
            trees = [self._find(name)] if name else [self._trees[it] for it in sorted(self._trees)]
            listed = [*itertools.islice((it for tree in trees for it in tree.describe()), _LISTED_MAX)]
            spec = trees[0].root.spec if name and request.has_tree else None
            return ChildList(listed, sum(len(tree.entries) for tree in trees) - len(listed), spec)
        tree = self._find(name)
        if isinstance(request, ChangeTree | ScaleTree):
            self._change(tree, request)
            self._record_applied(message.order, name)
            return None
        if isinstance(request, StopTree):
            if token is None:
                self._record_applied(message.order, name)
                tree.stop()
                self._advance(name)
            return await self._until(f"/{name}", lambda: tree.has_ended, request.wait_s)
        # Only `ReadDeaths` is left. Without `after`, it begins with this tree's oldest death that is kept.
        after = request.after or max(self._headers[name].deaths_before, tree.deaths_count - self._settings.deaths_max)
        await self._until(f"/{name}", lambda: tree.deaths_count > after or tree.has_ended, request.wait_s)
        rows = self._table.scan(_death_key(name, after + 1), _death_key(name, tree.deaths_count + 1), _PAGE_MAX)
        deaths = [_decode(value, type=ChildDeath) for _, value in rows]
        if request.after and deaths and deaths[0].number > after + 1:
            missed = counted(deaths[0].number - after - 1, "death")
            raise Overloaded(f"the monitor of {name} has missed {missed}", hint="raise supervision.deaths_max")
        return DeathPage(deaths, tree.has_ended and len(deaths) < _PAGE_MAX)

    def _record_applied(self, request_id: str, name: str) -> None:
        """Record that a request has been applied to a tree."""
        self._table.write(self._table.reply_cache.store(request_id, self._headers.get(name, _Header()).token.encode()))

    def _spawn(self, request: SpawnTree) -> None:
        spec, name = request.tree, request.tree.name
        old, header = self._trees.get(name), self._headers.get(name, _Header())
        if old is not None and request.token and request.token == header.token:
            return
        if old is not None and not old.has_ended:
            # Spawning the running tree again is no conflict, even if it has been scaled since.
            if _is_ending(old) or _digest(spec) not in (_digest((old.pending or old.root).spec), header.unscaled):
                hint = "pass change=True, stop it first, or choose another name"
                raise Conflict(f"another tree runs under the name {name}", hint=hint)
            return
        if request.headers and unpack_headers(request.headers) is None:
            raise BadRequest(f"the headers of {name} exceed {HEADERS_BYTES_MAX} bytes", hint="send less")
        self._admit(spec, old)
        tree = SupervisionTree(spec, {}, header.deaths_count)
        self._trees[name], self._headers[name] = tree, _Header(request.token, header.deaths_count, header.deaths_count)
        self._headers[name].headers = request.headers or None
        if old is not None:
            _log.info("the tree %s had ended, and is spawned again", name)
            if request.is_restart and spec == old.root.spec:
                self._headers[name].headers = header.headers
                self._headers[name].unscaled = header.unscaled
        former = dict.fromkeys(f"c/{path}" for path in (old.entries if old else ()))
        self._table.write(former | {f"s/{name}": _encode(spec), f"t/{name}": _encode(self._headers[name])})
        self._advance(name)

    def _change(self, tree: SupervisionTree, request: ChangeTree | ScaleTree) -> None:
        name, before = tree.root.path, (tree.pending or tree.root).spec
        header = self._headers[name]
        if _is_ending(tree):
            raise Conflict(f"the tree {name} has ended, or stops", hint="spawn it again when it has ended")
        if isinstance(request, ScaleTree):
            # The path may begin with the root's name, unless a child has that name too.
            has_root = request.child.startswith(f"{name}/") and all(it.name != name for it in before.children)
            spec = scaled(before, request.child.removeprefix(f"{name}/" * has_root), request.count)
            unscaled = header.unscaled or _digest(before)
        else:
            spec, unscaled = request.tree, b""
        self._admit(spec, tree)
        header.unscaled = unscaled
        tree.change(spec)
        self._advance(name)

    def _admit(self, spec: ChildSpec, old: SupervisionTree | None) -> None:
        """Raise if `spec` cannot replace the tree `old`: storage is full, a limit is passed, or names collide."""
        if self._table.refusal is not None and (old is None or old.has_ended or spec.size > len(old.entries)):
            raise self._table.refusal
        limit = self._settings.children_max
        if (size := spec.size + sum(len(it.entries) for it in self._trees.values() if it is not old)) > limit:
            hint = f"supervision.children_max is {limit}; ended trees count for supervision.keep_s"
            raise Overloaded(f"the trees would have {size} children and supervisors", hint=hint)
        if len({each.path for each in TreeEntry(spec).walk()}) < spec.size:
            hint = "give one a `name`"
            raise BadRequest(f"two children of one supervisor in {spec.name} have the same name", hint=hint)

    def _find(self, name: str) -> SupervisionTree:
        if name not in self._trees:
            raise NotFound(
                f"no supervision tree is named {name!r}", hint="`fdn actor tree` lists them", unknown_id=True
            )
        return self._trees[name]

    # -- storage and time

    def _advance(self, *names: str) -> None:
        """Advance each of these trees, store what has changed, and wake the long polls that wait for it."""
        for name in dict.fromkeys(names):
            tree, header, now = self._trees[name], self._headers[name], self._wall()
            for each in tree.changed:
                self._unplaced.pop(each, None)  # `step` adds it again if it still finds no node
            changes = self._apply_pending(tree)
            tree.step(now, self._place)
            changes |= {f"c/{it.path}": _encode(it.record) for it in tree.changed}
            for death in tree.deaths:
                changes[_death_key(name, death.number)] = _encode(death)
                if death.number > self._settings.deaths_max:
                    changes[_death_key(name, death.number - self._settings.deaths_max)] = None
            pending, header.pending = header.pending, tree.pending.spec if tree.pending else None
            if changes or pending is not header.pending:
                # `ended_at` is 0 while the tree runs.
                header.deaths_count, header.ended_at = tree.deaths_count, now * tree.has_ended
                self._table.write(changes | {f"t/{name}": _encode(header), "run": _encode(self._last_run)})
                for key in (f"/{name}", *(each.record.node for each in tree.changed)):
                    if (event := self._events.pop(key, None)) is not None:
                        event.set()
            tree.changed.clear()
            tree.deaths.clear()
            self._schedule(name, now)

    def _apply_pending(self, tree: SupervisionTree) -> dict[str, bytes | None]:
        """Apply a tree's pending specification, if that is possible now.

        Return the row changes: the new specification, and the deletion of the previous records.
        """
        former = tree.entries
        if not tree.apply_pending():
            return {}
        for each in former.values():
            self._unplaced.pop(each, None)
        for each in tree.leaves:
            if each.record.node:
                self._assigned[each.record.node][each.record.run] = each
        return {**dict.fromkeys(f"c/{path}" for path in former), f"s/{tree.root.path}": _encode(tree.root.spec)}

    def _schedule(self, name: str, now: float) -> None:
        """Set a tree's timer for its next restart or its expiry. Delete the tree if it has expired."""
        tree, ended_at = self._trees[name], self._headers[name].ended_at
        if name in self._timers:
            self._timers.pop(name)[1].cancel()
        times = [it.record.due_at for it in tree.leaves if it.record.state == "waiting" and it.record.due_at > now]
        if ended_at and tree.root.record.state != "failed":
            if now >= ended_at + self._settings.keep_s:
                keys = [f"s/{name}", f"t/{name}", *(f"c/{path}" for path in tree.entries)]
                self._table.write(dict.fromkeys([*keys, *(key for key, _ in self._rows(f"d/{name}/"))]))
                del self._trees[name], self._headers[name]
                return
            times = [ended_at + self._settings.keep_s]
        if times:
            settle = functools.partial(self._advance, name)
            self._timers[name] = min(times), self._loop.call_later(min(times) - now + 0.001, settle)

    async def _until(self, key: str, condition: Callable[[], bool], wait_s: float) -> bool:
        """Wait up to `wait_s` for a condition, which is checked at each event of `key`. Return whether it holds."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                while not condition():
                    await self._events.setdefault(key, asyncio.Event()).wait()
        return condition()

    def _rows(self, prefix: str) -> Iterator[tuple[str, bytes]]:
        start = prefix
        while page := self._table.scan(start, prefix[:-1] + "0", _PAGE_MAX):  # "0" is the character after "/"
            yield from page
            # The next page begins right after the last key.
            start = page[-1][0] + "\x01"

    def _tree_of(self, entry: TreeEntry) -> SupervisionTree:
        return self._trees[_name_of(entry)]


def _name_of(entry: TreeEntry) -> str:
    return entry.path.partition("/")[0]


def _live_children(supervisor: TreeEntry) -> list[TreeEntry]:
    """Return a supervisor's own children that run a function, and have not ended."""
    return [it for it in supervisor.children if it.spec.function and it.record.state != "ended"]


def _is_ending(tree: SupervisionTree) -> bool:
    """Whether every child of a tree has ended, or is stopping for good."""
    return tree.pending is None and all("ended" in (it.record.state, it.record.then) for it in tree.leaves)


def _digest(spec: ChildSpec) -> bytes:
    return hashlib.blake2b(_encode(spec.without_notes()), digest_size=16).digest()


def _death_key(name: str, number: int) -> str:
    return f"d/{name}/{number:012d}"
