"""A buffer for the events that a node publishes before it has met its cluster, and so before it knows the streams.

A node without a data directory cannot tell a new cluster from one whose other nodes are down. Refusing such events
would stop the first node of every new cluster. So subscribers get them at once, and `StreamGate` passes them to their
streams later.
"""

import asyncio
import contextvars
import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec

from fdn.errors import Error
from fdn.scopes.background import as_future
from fdn.scopes.context import get_scope, nested, scope_var
from fdn.transports.errors import LocalProtocolError
from fdn.transports.parcel import Parcel

__all__ = ("EarlyEventBuffer",)

_log = logging.getLogger(__name__)
_EVENT_BYTES: Final = 256  # counted for each event beside its payload
_STORE_S: Final = 120.0  # the timeout for storing; long, because the cluster may still be electing its leaders
_HINT: Final = "declare the stream in the app or the settings, or publish with durable=True"


class EarlyEventBuffer:
    """A bounded buffer of early events, on the user's loop.

    Attributes:
        is_full: Whether an event did not fit. Later events are not kept either.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, bytes_max: int) -> None:
        self._loop = loop
        self._bytes_left = bytes_max
        self._events: list[tuple[str, Any, str | bytes | None, Any]] = []  # subject, body, key and scope
        self._storing: set[asyncio.Future[Any]] = set()
        self.is_full = False

    def __len__(self) -> int:
        return len(self._events)

    def add(self, subject: str, body: Any, key: str | bytes | None) -> None:
        """Keep an event, if it fits."""
        self._bytes_left -= _EVENT_BYTES + (0 if body is None else len(body))
        self.is_full = self._bytes_left < 0
        if not self.is_full:
            try:  # the publisher may change or free an attached buffer
                body = body.inline() if type(body) is Parcel else body.copy() if type(body) is msgspec.Raw else body
            except LocalProtocolError:
                return
            self._events.append((subject, body, key, get_scope()))

    def flush(self, store: Callable[[str, Any, str | bytes | None], Awaitable[bool] | None]) -> None:
        """Pass each event to `store`, which returns None for a subject without a stream, and empty the buffer."""
        events, self._events = self._events, []
        storing: list[asyncio.Future[bool]] = []
        context, deadline_at = contextvars.Context(), self._loop.time() + _STORE_S
        for subject, body, key, scope in events:
            context.run(scope_var.set, nested(scope, until=deadline_at, call=None))
            try:
                if (stored := context.run(store, subject, body, key)) is not None:
                    storing.append(as_future(stored))
            except Error as error:
                storing.append(self._loop.create_future())
                storing[-1].set_exception(error)
        if storing:
            self._storing.add(results := asyncio.gather(*storing, return_exceptions=True))
            results.add_done_callback(self._report)
            if self.is_full:
                _log.error(
                    "this node filled events.unplaced_bytes_max before it met its cluster, "
                    "so no stream has its later events of that time; %s",
                    _HINT,
                )

    def abandon(self) -> None:
        """Warn that the node stops with events whose streams it never learned."""
        if self._events:
            _log.warning(
                "this node stops without having met its cluster, so no stream has its %d events; %s", len(self), _HINT
            )

    def _report(self, results: "asyncio.Future[Any]") -> None:
        self._storing.discard(results)
        outcomes = results.result()
        if failures := [each for each in outcomes if isinstance(each, BaseException)]:
            _log.error("%d events from before this node met its cluster are not stored: %s", len(failures), failures[0])
        else:
            _log.warning("%d events from before this node met its cluster are stored late; %s", len(outcomes), _HINT)
