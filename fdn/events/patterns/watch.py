"""Matching of a pattern against a node's live events.

A silent network partition looks like missing events. So before a timeout completes a `holds` or `without` match, the
node pings the members. It reports no such match while it reaches at most half of them.

Each tick of `PatternWatch._tick` does one of three things:

- The node is cut off, or was at the last tick: events may be lost, so `PatternMatcher.interrupt` restarts or drops the
  windows.
- The tick is on time: all windows that have ended are closed.
- The tick is late: events may be unread, so only the windows that ended well before the sleep are closed.
"""

import asyncio
import collections
import contextlib
import contextvars
import logging
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, Self

from fdn.errors import Error
from fdn.events.patterns.grammar import PatternForm
from fdn.events.patterns.matcher import PatternMatch, PatternMatcher
from fdn.runtime.membership.network_partition import harmless_losses, has_crashed
from fdn.scopes.background import start_task
from fdn.scopes.context import Context

__all__ = ("PatternWatch", "report_losses")

_log = logging.getLogger(__name__)
_TICK_S: Final = 0.5
_PING_S: Final = 2.0
# a dead member counts towards the cluster size for this long, or for as long as the node is cut off
_STABLE_S: Final = 60.0
_REPORT_S: Final = 60.0


class _LiveEvent(NamedTuple):
    """A live event, with the attributes that `field_of` reads."""

    subject: str
    payload: Any
    origin: str
    headers: Mapping[str, str]
    trace_id: str


def report_losses(name: str, matcher: PatternMatcher) -> None:
    """Log and reset a matcher's counts of the events, windows and matches that it had to discard."""
    for reason, count in matcher.lost.items():
        _log.warning("pattern %s: %d %s", name, count, reason, extra={"pattern": name})
    matcher.lost.clear()


class PatternWatch:
    """The live matches of a pattern, from `fdn.Pattern.watch`. Enter it with `async with`, then iterate over it.

    Iteration ends when the node stops.

    Attributes:
        cut_off: Whether the node reaches at most half of the members. `without` and `holds` do not match meanwhile.
    """

    def __init__(self, node: Any, name: str, form: PatternForm, state_max: int) -> None:
        self._node = node
        self._name = name
        self._form = form
        self._matcher = PatternMatcher(name, form, state_max)
        self._matches: collections.deque[PatternMatch] = collections.deque(maxlen=state_max)
        self._more = asyncio.Event()
        # Holds the subscriptions, one for each distinct subject of the pattern.
        self._held = contextlib.AsyncExitStack()
        self._ticks: asyncio.Task[None] | None = None
        # the names of the members that count towards a majority, and when each was last seen alive
        self._members: dict[str, float] = {}
        self.cut_off = False

    def __repr__(self) -> str:
        return f"<pattern watch {self._name!r} pending={len(self._matches)}>"

    async def __aenter__(self) -> Self:
        self._now = asyncio.get_running_loop().time
        async with contextlib.AsyncExitStack() as held:
            for index, subject in enumerate(dict.fromkeys(step.subject for step in self._form.steps)):
                await held.enter_async_context(await self._node.subscribe(subject, self._handler(index)))
            self._held = held.pop_all()
        if not any(each.raft_status and each.raft_status.role == "leader" for each in self._node.reachable()):
            # No leader shows that this side is the majority, and a partition may predate this watch. So dead members
            # count too.
            self._members = {member.name: self._now() for member in self._node.members()}
        self._check_members(())
        self._ticks = start_task(self._tick(), name="fdn-pattern", context=contextvars.Context())
        self._ticks.add_done_callback(lambda _: self._more.set())
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Stop matching, and end the iteration."""
        if self._ticks is not None:
            self._ticks.cancel()
            await asyncio.wait([self._ticks])
        report_losses(self._name, self._matcher)
        await self._held.aclose()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> PatternMatch:
        if self._ticks is None:
            raise Error("this watch has not started", hint="write: async with pattern.watch(node) as matches")
        while not self._matches:
            if self._ticks.done():
                raise StopAsyncIteration
            self._more.clear()
            await self._more.wait()
        return self._matches.popleft()

    def states(self) -> dict[str, bool]:
        """Return whether each recent key matches at this moment. Only `holds` and `A without A` have such states."""
        return {key: match is not None for key, match in self._matcher.lasting.items()}

    def _unknown_fields(self) -> list[str]:
        return sorted(self._matcher.unknown_fields)

    def _handler(self, index: int) -> Callable[..., None]:
        """Return the handler for the subscription to the pattern's first (0) or second (1) subject."""

        def take(payload: Any, context: Context) -> None:
            if index == 0 or 0 not in self._matcher.steps_of(context.target):  # both subscriptions may get one event
                event = _LiveEvent(context.target, payload, context.caller, context.headers, context.trace_id)
                self._emit(self._matcher.feed(event, self._now()))

        return take

    def _emit(self, matches: list[PatternMatch]) -> None:
        for match in matches:
            if len(self._matches) == self._matches.maxlen:
                self._matcher.lost["matches were dropped unread"] += 1
            # The matcher runs on loop time, and a `PatternMatch` for the user has wall time.
            offset_s = self._node._wall() - self._now()
            self._matches.append(PatternMatch(match.pattern, match.key, match.since + offset_s, match.at + offset_s))
            self._more.set()

    async def _tick(self) -> None:
        """Advance the matcher's time periodically, unless the node is cut off. End when the node stops."""
        matcher, report_at = self._matcher, 0.0
        while True:
            slept_at = self._now()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(_TICK_S, max(0.05, self._form.seconds / 4))):
                    await self._node.wait_stopped()
                    return
            now, was_cut_off, silent = self._now(), self.cut_off, []
            if self._form.verb in ("holds", "without") and (matcher.due_at < now or was_cut_off):
                try:
                    replies = await self._node.ask_all("fdn.node.ping", timeout=_PING_S)
                except Error:  # the node stops
                    continue
                silent = [name for name, why in replies.missing.items() if why.reason in ("silent", "dead")]
            self._check_members(tuple(silent))
            if self.cut_off or was_cut_off:
                matcher.interrupt(self._now())
            elif self._now() - slept_at < 2 * _TICK_S + (_PING_S if silent else 0):
                self._emit(matcher.advance(now))
            else:
                self._emit(matcher.advance(slept_at - _TICK_S))
            if matcher.lost and now >= report_at:
                report_losses(self._name, matcher)
                report_at = now + _REPORT_S

    def _check_members(self, silent: tuple[str, ...]) -> None:
        """Update `cut_off` from the membership and from the `silent` members, which did not reply to the ping."""
        members, now = self._node.members(), self._now()
        self._members |= {each.name: now for each in members if each.status in ("alive", "suspect")}
        harmless = harmless_losses(self._node._view)
        # A silent member may still publish, so it counts whatever its role. A heartbeat exists to report crashes, so
        # no crashed member counts for it.
        is_heartbeat = self._form.verb == "without" and self._form.is_lasting
        crashed = {each.node for each in members if each.status == "dead" and has_crashed(each)}
        ended = {each.node for each in members if each.status == "left"} | (crashed if is_heartbeat else set())
        ended |= {each.node for each in members if each.node in harmless and has_crashed(each)}
        counted = self._members.keys() & {each.name for each in members if each.node not in ended}
        reached = {each.name for each in members if each.status == "alive"}.difference(silent)
        cut_off = 2 * len(reached) <= len(counted)
        if cut_off and not self.cut_off:
            _log.warning("pattern %s reports no absence: this node reaches at most half of the members", self._name)
        self.cut_off = cut_off
        if not cut_off:
            self._members = {name: at for name, at in self._members.items() if now - at < _STABLE_S}
