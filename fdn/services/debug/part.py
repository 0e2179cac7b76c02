"""Serves the `fdn.debug.*` requests for stacks, profiles, live calls and logs.

A request from a command is a scatter-gather: the node sends it to the members with `local` set, and merges their
replies. Live calls are recorded by a tap on one method, which the command installs and then polls.
"""

import asyncio
import collections
import inspect
import linecache
import logging
import os
import threading
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
from msgspec import Meta

from fdn.errors import Conflict, Denied, Overloaded
from fdn.runtime.control.cluster_query import ClusterQuery, gather
from fdn.runtime.control.request_fields import read
from fdn.runtime.diagnostics.folded_stacks import FoldedStack, StackLocations, folded_stacks, is_user_file
from fdn.runtime.diagnostics.log_ring import LOG_RING, clipped
from fdn.runtime.parts.part import Part
from fdn.scopes.background import cancel
from fdn.scopes.context import callees_var
from fdn.services.debug.profile import sample
from fdn.services.debug.tap import CallTap
from fdn.services.debug.traced_values import CallCondition
from fdn.transports.offload import offload
from fdn.values.redaction import redacted, redacted_source

if TYPE_CHECKING:
    from fdn.handlers.services import Service

__all__ = ("DebugPart",)

_log = logging.getLogger(__name__)
_TASKS_MAX: Final = 100_000
_STACKS_MAX: Final = 500
_PROFILE_STACKS_MAX: Final = 4000
_PROFILES_MAX: Final = 4
_TAPS_MAX: Final = 16
_TAP_IDLE_TIMEOUT_S: Final = 15.0  # a tap that is not polled for this long is removed
# with the process id, this identifies a log ring; process ids alone repeat across machines
_INTERPRETER_ID: Final = os.urandom(8).hex()


class _StacksQuery(ClusterQuery):
    service: str = ""  # selects the stacks that run a handler of this service


class _ProfileQuery(ClusterQuery):
    for_s: Annotated[float, Meta(gt=0, le=600)] = 10.0
    rate: Annotated[int, Meta(ge=1, le=1000)] = 100
    idle: bool = False


class _ReadQuery(ClusterQuery):
    """Polls a tap for its recorded calls. `stop` also removes the tap."""

    id: Annotated[str, Meta(min_length=16, max_length=64)]  # random, and known only to the tap's reader
    stop: bool = False


class _TapQuery(ClusterQuery):
    id: Annotated[str, Meta(min_length=16, max_length=64)]
    target: str
    calls_max: Annotated[int, Meta(ge=1, le=1000)] = 20
    for_s: Annotated[float, Meta(gt=0, le=600)] = 10.0


class _ValuesQuery(_TapQuery):
    condition: str = ""
    values: bool = False


class _LogsQuery(ClusterQuery):
    level: int = 0
    service: str = ""
    trace_id: str = ""
    text: str = ""  # a part of the redacted message, in any case
    until: float = 0.0  # the latest time of a line; 0 sets no bound
    limit: Annotated[int, Meta(ge=0, le=2000)] = 100
    cursor: dict[str, int] = msgspec.field(default_factory=dict)  # by process, the last line number that the reader has


class _LogRow(msgspec.Struct):
    at: float
    node: str
    service: str
    level: str
    logger: str
    message: str
    trace_id: str


class DebugPart(Part):
    """Runs on the control plane, and never waits for the user's event loop, which may be the blocked one."""

    async def start(self) -> None:
        # the stop event of each running profile
        self._profiles: set[threading.Event] = set()
        self._taps: dict[str, tuple[CallTap, asyncio.TimerHandle, asyncio.TimerHandle]] = {}  # timers: stop, remove

    async def close(self) -> None:
        for stop in self._profiles:
            stop.set()
        for tap_id in list(self._taps):
            self._remove(tap_id)

    async def handle_request(self, name: str, payload: Any) -> Any:
        match name.removeprefix("fdn.debug."):
            case "stacks":
                return await self._stacks(name, read(payload, _StacksQuery))
            case "profile":
                return await self._profile(name, read(payload, _ProfileQuery))
            case "tap":
                return await self._tap(name, read(payload, _TapQuery))
            case "values":
                return await self._tap(name, read(payload, _ValuesQuery))
            case "tapped":
                return await self._read_tap(name, read(payload, _ReadQuery))
        return await self._logs(name, read(payload, _LogsQuery))

    async def _stacks(self, name: str, query: _StacksQuery) -> Any:
        if query.local:
            service = self.kernel.dispatcher.service(query.service) if query.service else None
            if query.service and service is None:
                return []
            return await offload(_stacks_with_code, self.kernel.loop, threading.get_ident(), service)
        replies, coverage = await gather(self, name, query, list[FoldedStack])
        merged: dict[object, FoldedStack] = {}
        for node, stacks in replies.items():
            for stack in stacks:
                # compare file names without their folders, which may differ between machines
                key = stack.kind, *((it.function, it.file.rpartition("/")[2], it.line) for it in stack.frames)
                first = merged.setdefault(key, FoldedStack(stack.kind, 0, stack.idle, stack.frames))
                first.count += stack.count
                first.nodes[node] = first.nodes.get(node, 0) + stack.count
        return {"stacks": sorted(merged.values(), key=lambda it: (it.idle, -it.count))[:_STACKS_MAX], **coverage}

    async def _profile(self, name: str, query: _ProfileQuery) -> Any:
        if query.local:
            if len(self._profiles) >= _PROFILES_MAX:
                raise Overloaded(f"{_PROFILES_MAX} profiles of this node are running", hint="wait until one has ended")
            self._profiles.add(stop := threading.Event())
            try:
                return await offload(sample, query.for_s, query.rate, query.idle, stop)
            finally:
                stop.set()
                self._profiles.discard(stop)
        # `ask_all` may take half of its timeout to reach the last member of a large cluster.
        is_large = len(self.kernel.control.last_view.offers) > self.kernel.settings.calls.ask_all_concurrency
        query.timeout_s = min(3600, (query.for_s + query.timeout_s) * (2 if is_large else 1))
        replies, coverage = await gather(self, name, query, dict[str, int])
        merged: collections.Counter[str] = collections.Counter()
        for profile in replies.values():
            merged.update(profile)
        stacks = dict(merged.most_common(_PROFILE_STACKS_MAX))
        if rest := merged.total() - sum(stacks.values()):
            stacks["other stacks"] = rest
        return {"stacks": stacks, "samples": {node: sum(it.values()) for node, it in replies.items()}, **coverage}

    async def _tap(self, name: str, query: _TapQuery) -> Any:
        """Install a tap on the target method. A local query returns whether this node serves that method."""
        text, values = (query.condition, query.values) if isinstance(query, _ValuesQuery) else ("", False)
        condition = CallCondition(text)
        if not query.local:
            replies, coverage = await gather(self, name, query, bool)
            return {"tapped": [node for node, is_tapped in replies.items() if is_tapped], **coverage}
        # the target is a function's service name, or SERVICE.METHOD
        services = map(self.kernel.dispatcher.service, (query.target, query.target.rpartition(".")[0]))
        methods = [it.methods[query.target] for it in services if it and not it.system and query.target in it.methods]
        if not methods:
            return False
        if query.id in self._taps or any(tap.is_on and tap.method is methods[0] for tap, *_ in self._taps.values()):
            raise Conflict(f"{query.target} is being traced already", hint="wait until that trace has ended")
        if len(self._taps) >= _TAPS_MAX:
            raise Overloaded(f"{_TAPS_MAX} methods are being traced", hint="wait until one trace has ended")
        if isinstance(query, _ValuesQuery):
            if not self.kernel.settings.section("debug").values:
                raise Denied("this node has debug.values = false", hint="trace without values and without a condition")
            _log.warning("values of %s are traced for at most %g s", query.target, query.for_s)
        tap = CallTap(methods[0], condition, values, query.calls_max, self.kernel.wall)
        later = self.kernel.host.loop.call_later
        unread_s = _TAP_IDLE_TIMEOUT_S + query.timeout_s
        self._taps[query.id] = tap, later(query.for_s, tap.stop), later(unread_s, self._remove, query.id)
        return True

    async def _read_tap(self, name: str, query: _ReadQuery) -> Any:
        """Return and drain the calls that a tap has recorded, with its counters, and postpone the tap's removal."""
        if not query.local:
            replies, coverage = await gather(self, name, query, tuple[list[dict[str, Any]], int, int])
            calls = [{**call, "node": node} for node, reply in replies.items() for call in reply[0]]
            seen, incomparable = (sum(reply[index] for reply in replies.values()) for index in (1, 2))
            return {"calls": calls, "seen": seen, "incomparable": incomparable, **coverage}
        if query.id not in self._taps:
            # a local reply is the recorded calls, the count of calls seen, and the count that the condition could not
            # compare
            return [], 0, 0
        tap, end, removal = self._taps[query.id]
        removal.cancel()
        removal = self.kernel.host.loop.call_later(_TAP_IDLE_TIMEOUT_S + query.timeout_s, self._remove, query.id)
        self._taps[query.id] = tap, end, removal
        if query.stop:
            self._remove(query.id)
        return [tap.calls.popleft() for _ in range(len(tap.calls))], tap.seen, tap.incomparable

    def _remove(self, tap_id: str) -> None:
        tap, *timers = self._taps.pop(tap_id)
        tap.stop()
        cancel(*timers)

    async def _logs(self, name: str, query: _LogsQuery) -> Any:
        if query.local:
            return await self._own_logs(query)
        replies, coverage = await gather(self, name, query, tuple[str, int, int, dict[int, _LogRow]])
        cursor, lost, rows = dict(query.cursor), {}, dict[tuple[str, int], _LogRow]()
        for process, last, skipped, found in replies.values():  # nodes in one process share a log ring
            cursor[process], lost[process] = max(last, cursor.get(process, 0)), skipped
            # only the node that runs a service can name it, so a row with a service wins
            rows |= {(process, n): row for n, row in found.items() if row.service or (process, n) not in rows}
        excess = max(0, len(rows) - query.limit)
        lines = sorted(rows.values(), key=lambda row: row.at)[excess:]
        return {"lines": lines, "cursor": cursor, "skipped": excess + sum(lost.values()), **coverage}

    async def _own_logs(self, query: _LogsQuery) -> tuple[str, int, int, dict[int, _LogRow]]:
        """Return this node's log lines after the reader's cursor.

        Returns:
            The process's id, its last line number, the number of skipped lines, and the matching lines by number.
        """
        process = f"{_INTERPRETER_ID}-{os.getpid()}"
        dispatcher = self.kernel.dispatcher
        node = self.kernel.identity.name
        # a log line refers to its service through that service's `callees` object
        services = {id(it.callees): it.name for it in map(dispatcher.service, dispatcher.callees()) if it}
        after = query.cursor.get(process, 0)
        held = list(LOG_RING.lines) if self.kernel.settings.section("debug").log_lines_max else []
        lines = [line for line in held if line.number > after]
        last, rows = max((line.number for line in lines), default=after), []
        for line in lines:
            service, trace_id = services.get(id(line.callees), ""), line.trace_id.hex()
            if 0 < query.until < line.at:
                continue
            if line.level >= query.level and query.service in ("", service) and trace_id.startswith(query.trace_id):
                level = logging.getLevelName(line.level).lower()
                rows.append((line.number, _LogRow(line.at, node, service, level, line.logger, line.message, trace_id)))
        if query.text:
            rows = await offload(_rows_with, rows, query.text.lower())
        excess = max(0, len(rows) - query.limit)
        found = await offload(_redacted_rows, rows[excess:]) if rows[excess:] else {}
        # skipped are the lines that have left the ring unread, and those beyond the limit
        return process, last, last - after - len(lines) + excess, found


def _rows_with(rows: list[tuple[int, _LogRow]], text: str) -> list[tuple[int, _LogRow]]:
    """Select the rows that contain `text` outside their secrets, so that a search cannot guess a secret."""
    return [(n, row) for n, row in rows if text in row.message.lower() and text in redacted(row.message).lower()]


def _redacted_rows(rows: list[tuple[int, _LogRow]]) -> dict[int, _LogRow]:
    return {number: msgspec.structs.replace(row, message=redacted(row.message)) for number, row in rows}


def _stacks_with_code(
    loop: asyncio.AbstractEventLoop, control_thread: int, service: "Service | None"
) -> list[FoldedStack]:
    functions = [] if service is None else [inspect.unwrap(method.function) for method in service.methods.values()]
    handlers = {(code.co_qualname, code.co_filename) for it in functions if (code := getattr(it, "__code__", None))}
    # fdn wraps the handlers of some services, such as those of actors. Any stack may then be theirs.
    is_wrapped = not any(is_user_file(file) for _, file in handlers)

    def selects(locations: StackLocations, task: asyncio.Task[Any] | None) -> bool:
        if service is None or (task is not None and task.get_context().get(callees_var) is service.callees):
            return True
        return is_wrapped or any((function, file) in handlers for function, file, _ in locations)

    stacks = folded_stacks(loop, _TASKS_MAX, [control_thread], selects)[:_STACKS_MAX]
    for stack in stacks:
        codes = (clipped(redacted_source(linecache.getline(it.file, it.line).strip()), 200) for it in stack.frames)
        stack.frames = [msgspec.structs.replace(it, code=code) for it, code in zip(stack.frames, codes, strict=True)]
    return stacks
