"""Feeds SUB programs with events. The bridge keeps one subscription for each pattern that their prefixes need.

If several subscriptions match an event, only the oldest forwards it, so that no event is duplicated. Each subscription
has its own position in the events. So the oldest one stays open, even without a SUB of its own, while a younger one
depends on it.
"""

import asyncio
import functools
import itertools
import logging
import math
from typing import Any, Final

from fdn.bridge.bodies import WHOLE, MessageParts, frames_of, has_wildcard, pattern_of, topic_of
from fdn.bridge.proxy_loops import PROBE_START, LoopDetector
from fdn.bridge.sockets import BridgeSocket
from fdn.client.client import Client
from fdn.client.streams import ClientSubscription
from fdn.errors import Error
from fdn.messages.subject_matching import PatternTrie
from fdn.scopes.background import start_task

__all__ = ("SLOW", "feed_subs", "take_event")

SLOW: Final = "events arrive faster than the bridge or the program takes them"
_log = logging.getLogger(__name__)
# the backoffs for a full SUB, which may delay the other SUBs by their sum
_BACKOFFS_S: Final = (0.001, 0.003, 0.01, 0.03, 0.05)
# events that may wait for a full SUB; a longer backlog would overflow, and lose events of the other SUBs too
_BACKLOG_MAX: Final = 2048
_SUBJECTS_MAX: Final = 1024  # whose matching prefixes are cached
# The first byte of an XPUB's message; the prefix follows it.
_SUBSCRIBE: Final = b"\1"
_UNSUBSCRIBE: Final = b"\0"


async def feed_subs(socket: BridgeSocket, client: Client) -> None:
    """Send the SUBs their events, until the bridge stops."""
    await _Subs(socket, client).run()


def take_event(socket: BridgeSocket, event: Any, shape: str) -> MessageParts | None:
    """Count an event, and the missed events before it. Return its frames, or None if it cannot be converted."""
    socket.received += 1
    # `event.missed` is the number of events lost before this one; it is negative if that number is unknown.
    if (missed := event.missed) > 0:
        socket.received += missed
        socket.drop(SLOW, missed)
    elif missed:
        socket.warn("an unknown number of events was missed while the node was lost")
    try:
        return frames_of(event, socket.body, shape)
    except Error as error:
        socket.drop(error)
        event.mark_failed(error)  # otherwise the loop's next step would acknowledge an at-least-once event
        return None


class _Subs:
    """The cluster subscriptions of one XPUB socket, which follow the prefixes that its SUBs subscribe to."""

    def __init__(self, socket: BridgeSocket, client: Client) -> None:
        self._socket = socket
        self._client = client
        self._prefixes: dict[str, set[bytes]] = {}  # by pattern
        self._filters: set[bytes] = set()  # all prefixes, also those that exceed a limit
        self._topic_filters: dict[str, tuple[bytes, ...]] = {}  # by subject, its non-empty prefixes in `_filters`
        self._has_logged_shapes = False
        self._subject_with_topics = ""  # the last subject whose bare message has matched the same prefixes
        # On a socket with a single subject, a prefix filters the messages' own bytes, if their format can hold a topic.
        self._adds_topics = not socket.options.topic and (
            socket.body.has_maps or has_wildcard(socket.options.name or ">")
        )
        self._explains_filter = not socket.options.topic  # until the first message without an added topic
        self._feeds: dict[str, asyncio.Task[None]] = {}  # by pattern
        # a serial number for each open subscription's pattern; the oldest has the lowest
        self._ages: dict[str, int] = {}
        self._open = PatternTrie[tuple[int, str]]()  # the items of `_ages`, age first
        self._numbers = itertools.count()
        self._stopped = asyncio.Event()
        self._loops = LoopDetector(socket)

    async def run(self) -> None:
        socket = self._socket
        scope = socket.options.name or ">"
        # An XPUB reports the first subscription to a prefix, and the end of the last subscription.
        async for frames in socket.messages():
            change, prefix = frames[0][:1], frames[0][1:]
            if change == _SUBSCRIBE:
                self._loops.on_subscribed(prefix)
            if prefix.startswith(PROBE_START):
                continue
            pattern = scope if socket.options.topic == "none" else pattern_of(prefix, scope)
            self._topic_filters.clear()
            if change == _SUBSCRIBE:
                self._filters.add(prefix)
                self._add(pattern, prefix)
            elif change == _UNSUBSCRIBE:
                self._filters.discard(prefix)
                if pattern in self._prefixes:
                    self._remove(pattern, prefix)
        self._stopped.set()

    def _add(self, pattern: str, prefix: bytes) -> None:
        socket = self._socket
        # An empty pattern means that the prefix lies outside `subscribe=`.
        if pattern and pattern not in self._feeds and len(self._feeds) < socket.options.limit:
            self._feeds[pattern] = socket.spawn(socket.run_until_stopped(functools.partial(self._feed, pattern)))
        if pattern in self._feeds:
            self._prefixes.setdefault(pattern, set()).add(prefix)
        else:
            _log.warning("%s: the prefix %.100r exceeds %s=", socket, prefix, "limit" if pattern else "subscribe")

    def _remove(self, pattern: str, prefix: bytes) -> None:
        self._prefixes[pattern].discard(prefix)
        if not self._prefixes[pattern]:
            del self._prefixes[pattern]
            for unwanted in self._feeds.keys() - self._prefixes.keys():
                if not self._sends_for_others(unwanted):
                    self._forget(unwanted)
                    self._feeds.pop(unwanted).cancel()

    def _sends_for_others(self, pattern: str) -> bool:
        """Return whether a wanted subscription that is younger, or not open yet, relies on this one."""
        own = self._ages.get(pattern)
        return own is not None and any(
            self._ages.get(it, math.inf) > own and (own, pattern) in self._open.overlapping(it) for it in self._prefixes
        )

    def _forget(self, pattern: str) -> None:
        if pattern in self._ages:
            self._open.discard(pattern, (self._ages.pop(pattern), pattern))

    async def _feed(self, pattern: str) -> None:
        socket = self._socket
        async with await self._client.subscribe(pattern) as events:
            _log.info("%s has subscribed to %s", socket, pattern)
            age = self._ages[pattern] = next(self._numbers)
            self._open.add(pattern, (age, pattern))
            draining = start_task(self._drain_at_stop(events))
            try:
                async for event in events:
                    # An older subscription matches this event too, and forwards it.
                    if len(self._ages) > 1 and min(self._open.matching(event.subject))[0] != age:
                        if event.missed:
                            socket.warn("an unknown number of events of %s was missed", pattern)
                    elif frames := take_event(socket, event, socket.options.topic):
                        if event.headers and event.headers.get(WHOLE) == event.subject:
                            if self._adds_topics:
                                frames = self._with_wanted_topic(event.subject, frames)
                            elif self._explains_filter:
                                self._explain_filter(event.subject, frames)
                        if self._loops.is_watching:
                            self._loops.on_event(frames)
                        # `send` returns 0 on success, and an errno if a SUB is full.
                        if socket.send(frames):
                            await self._send_to_full(frames, events)
                        else:
                            socket.queued += 1
            finally:
                draining.cancel()
                # A newer feed may have taken this pattern since this one was cancelled. At a stop, the younger feeds
                # must go on skipping the events that this one has forwarded.
                if self._ages.get(pattern) == age and not socket.is_stopping:
                    self._forget(pattern)
                if socket.is_stopping:
                    socket.received += events.pending
                    socket.drops.count += events.pending  # the client logs them when the subscription closes

    def _explain_filter(self, subject: str, bare: MessageParts) -> None:
        """Log that a prefix matches the subject, but not the first message. A correct SUB may do that too."""
        self._explains_filter = False
        if any(topic_of(subject).startswith(it) and not bare[0].startswith(it) for it in self._filters):
            self._socket.log(
                logging.INFO,
                "a SUB skips the messages of %s that do not begin with its prefix; "
                "set topic=frame to filter by the subject",
                subject,
            )

    def _with_wanted_topic(self, subject: str, bare: MessageParts) -> MessageParts:
        """Put a topic frame before a message that has none, if SUBs match its subject, and no SUB matches its bytes."""
        if (wanted := self._topic_filters.get(subject)) is None:
            if len(self._topic_filters) >= _SUBJECTS_MAX:
                self._topic_filters.clear()
            wanted = tuple(it for it in self._filters if it and topic_of(subject).startswith(it))
            self._topic_filters[subject] = wanted
        if not wanted:
            return bare
        if not any(map(bare[0].startswith, self._filters)):
            if subject == self._subject_with_topics:
                self._socket.warn(
                    "a SUB gets some messages of %s behind a topic frame, because its prefix matches that subject; "
                    "set topic=none to filter only by the messages' bytes",
                    subject,
                )
            return [topic_of(subject), *bare]
        if all(map(bare[0].startswith, wanted)):
            self._subject_with_topics = subject
        elif not self._has_logged_shapes:
            self._has_logged_shapes = True
            self._socket.warn(
                "a SUB that filters by the subject %s misses events, because another SUB takes them without a topic; "
                "set topic=frame, or give each SUB a socket of its own",
                subject,
            )
        return bare

    async def _drain_at_stop(self, events: ClientSubscription) -> None:
        """End a subscription when the bridge stops. Its feed then forwards the events that were under way."""
        await self._stopped.wait()
        try:
            await events.drain()
        except Error as error:
            self._socket.warn("an unknown number of events was missed at the stop: %s", error)

    async def _send_to_full(self, frames: MessageParts, events: ClientSubscription) -> None:
        """Retry an event for a full SUB briefly. Then send it only to the SUBs that are not full."""
        socket = self._socket
        try:
            for backoff_s in _BACKOFFS_S:  # an XPUB has no signal for free space
                if events.pending >= _BACKLOG_MAX:
                    break
                await asyncio.sleep(backoff_s)
                if not socket.send(frames):
                    socket.queued += 1
                    return
        except asyncio.CancelledError:
            socket.drop("the SUB or the bridge has ended")
            raise
        socket.send_lossily(frames)
        socket.drop("a SUB is too slow, and misses an unknown number of further events until it catches up")
