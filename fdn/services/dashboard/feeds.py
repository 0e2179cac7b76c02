"""Feeds: JSON maps that the server keeps current while a viewer watches them.

A feed is named like a URL, `NAME?PARAMETERS`. It runs once for all its viewers, and polls the cluster through system
requests. The server sends each viewer the differences between states as JSON merge patches.
"""

import asyncio
import contextlib
import itertools
import logging
import reprlib
import time
import urllib.parse
from collections.abc import Iterator, Mapping
from typing import Any, Final

from fdn.client.codec import Meta
from fdn.client.inbox import ClientEvent
from fdn.errors import BadRequest, ConfigError, DeadlineExceeded, Error, NotFound, Overloaded
from fdn.messages.payloads import decode_masked
from fdn.runtime.loops.loop_sleep import sleep_on
from fdn.scopes.background import TaskSet, start_task
from fdn.scopes.context import unpack_trace
from fdn.services.dashboard.cluster_access import DashboardSource
from fdn.services.dashboard.feed_registry import FEEDS
from fdn.values.redaction import redacted, redacted_tree

__all__ = ("FeedHub", "LiveFeed", "as_error", "merge_patch")

_log = logging.getLogger(__name__)
# the seconds between two polls: of the overview and the events, of a detail feed, and of a `*_history` feed
_OVERVIEW_S: Final = 0.5
_DETAIL_S: Final = 2.0
_HISTORY_S: Final = 5.0
# Operators edit the values of these feeds, so they are redacted only for a saved page, which passes `redacted=1`.
_EDITABLE_FEEDS: Final = ("key", "keys", "config", "releases", "drift")
# These fields need no redaction here: they hold figures, source lines that the nodes have redacted, or the ids that a
# bulk action sends back.
_UNREDACTED_FIELDS: Final = ("timeline", "charts", "nodes", "stacks", "spans", "failures", "groups", "selected")
_EVENTS_MAX: Final = 200
_EVENTS_PER_UPDATE: Final = 25
_PAYLOAD_CHARACTERS: Final = 500
# abbreviates an event's payload for display
_SHORT: Final = reprlib.Repr()
_SHORT.maxlevel, _SHORT.maxdict, _SHORT.maxlist, _SHORT.maxstring, _SHORT.maxother = 3, 12, 12, 1200, 1200


def merge_patch(before: Mapping[Any, Any], after: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return the RFC 7386 patch from one map to the next. None counts as absent."""
    # in a merge patch, None deletes a key
    patch: dict[Any, Any] = dict.fromkeys(before.keys() - after.keys())
    for key, value in after.items():
        if (old := before.get(key)) != value:
            patch[key] = merge_patch(old if isinstance(old, dict) else {}, value) if isinstance(value, dict) else value
    return patch


def as_error(error: Exception) -> Error:
    """Turn the failure of a feed or an action into an error for the page."""
    if isinstance(error, ConfigError):  # such as an invalid subject
        return BadRequest(error.message, hint=error.hint)
    if isinstance(error, Error):
        return error
    if isinstance(error, ValueError | KeyError | TypeError | OverflowError | RecursionError):
        return BadRequest(f"a parameter is missing or invalid: {str(error)[:200]}")
    _log.error("the dashboard failed", exc_info=error)
    return Error("the dashboard failed", hint="see the log of its process")


class LiveFeed:
    """One running feed with one set of parameters.

    Attributes:
        state: The latest map or error; None before the first. A map is never changed in place.
        viewers: One event for each viewer, which is set on each new state.
    """

    def __init__(self, source: DashboardSource, feed_key: str) -> None:
        self._source = source
        self._name, _, query = feed_key.partition("?")
        self._parameters = dict(urllib.parse.parse_qsl(query))
        self.state: dict[str, Any] | Error | None = None
        self.viewers: set[asyncio.Event] = set()
        self.task = start_task(self._run(), name="fdn-dashboard-feed")

    async def _run(self) -> None:
        name, send_request = self._name, self._source.ask
        while self.viewers:
            try:
                if name == "events":
                    await self._follow_events()
                elif name == "overview":
                    self._publish(await send_request("fdn.dashboard.overview", self._parameters))
                elif name in FEEDS:
                    self._publish(await FEEDS[name](send_request, self._parameters))
                else:
                    self._publish(
                        NotFound(f"there is no feed {name!r}", hint=f"use overview, events, {', '.join(FEEDS)}")
                    )
            except DeadlineExceeded as error:  # a feed only reads, so drop the hint about an unknown outcome
                self._publish(DeadlineExceeded(error.message, hint="the page asks again"))
            except Exception as error:
                self._publish(as_error(error))
            await sleep_on(
                asyncio.get_running_loop(),
                _OVERVIEW_S if name == "overview" else _HISTORY_S if name.endswith("_history") else _DETAIL_S,
            )

    async def _follow_events(self) -> None:
        """Publish the latest events of a subscription.

        Events beyond `_EVENTS_PER_UPDATE` per update count as skipped.
        """
        loop, numbers, skipped = asyncio.get_running_loop(), itertools.count(1), 0
        rows: list[tuple[str, dict[str, Any]]] = []
        # ">" matches all subjects
        async with await self._source.subscribe(self._parameters.get("subject", ">")) as subscription:
            while self.viewers:
                del rows[:-_EVENTS_MAX]
                self._publish({"events": dict(rows), "skipped": skipped})
                due_at, rows_max = loop.time() + _OVERVIEW_S, len(rows) + _EVENTS_PER_UPDATE
                while (left_s := due_at - loop.time()) > 0 and (event := await subscription.next(left_s)) is not None:
                    event.mark_handled()
                    # a client's event carries the number of events missed before it
                    skipped += max(0, getattr(event, "missed", 0))
                    if not hasattr(event, "payload"):  # a node's `Gap`
                        skipped += event.count
                    elif len(rows) < rows_max:
                        rows.append((str(next(numbers)), _event_row(event)))
                    else:
                        skipped += 1
                await sleep_on(loop, max(0.0, due_at - loop.time()))  # a closed subscription returns at once

    def _publish(self, state: dict[str, Any] | Error) -> None:
        if isinstance(state, dict) and (self._name not in _EDITABLE_FEEDS or "redacted" in self._parameters):
            state = {key: value if key in _UNREDACTED_FIELDS else redacted_tree(value) for key, value in state.items()}
        self.state = state
        for viewer in self.viewers:
            viewer.set()


class FeedHub:
    """Runs each feed once for all its viewers, and ends it with its last viewer."""

    def __init__(self, source: DashboardSource, feeds_max: int) -> None:
        self._source = source
        self._feeds_max = feeds_max
        self._feeds: dict[str, LiveFeed] = {}
        self._tasks = TaskSet()

    @contextlib.contextmanager
    def watch(self, feed_key: str, changed: asyncio.Event) -> Iterator[LiveFeed]:
        """Keep the feed `NAME?PARAMETERS` running, and set `changed` whenever it has a new state.

        Raises:
            Overloaded: Too many different feeds run.
        """
        feed = self._feeds.get(feed_key)
        if feed is None:
            if len(self._feeds) >= self._feeds_max:
                raise Overloaded(f"{self._feeds_max} feeds are running", hint="raise dashboard.viewers_max")
            feed = self._feeds[feed_key] = LiveFeed(self._source, feed_key)
            self._tasks.keep(feed.task)
        elif feed.state is not None:
            changed.set()
        feed.viewers.add(changed)
        try:
            yield feed
        finally:
            feed.viewers.remove(changed)
            if not feed.viewers:
                self._feeds.pop(feed_key).task.cancel()

    async def close(self) -> None:
        """End all feeds."""
        for feed in self._feeds.values():
            feed.task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


def _event_row(event: Any) -> dict[str, Any]:
    try:
        payload = decode_masked(event.payload)
    except BadRequest as error:
        payload = error.message
    payload = payload[:_PAYLOAD_CHARACTERS] if isinstance(payload, str | bytes) else payload
    return {
        "at": round(time.time(), 3),
        "subject": event.subject,
        "node": event.node_name,
        "payload": redacted((payload if isinstance(payload, str) else _SHORT.repr(payload))[:_PAYLOAD_CHARACTERS]),
        "trace_id": _trace_id(event),
    }


def _trace_id(event: Any) -> str:
    if not isinstance(event, ClientEvent):
        return str(event.trace_id)
    return unpack_trace(event._trace_meta.get(Meta.TRACE))[0].hex()
