"""PUB and PUSH programs send events, casts and tasks. SUB and PULL programs receive events.

These sockets have no replies, so the bridge counts and logs each message that it cannot pass on. While the receiver is
slow, the bridge stops reading: a PUSH then blocks, and a subscription's own queue overflows.
"""

import asyncio
import functools
import logging
import uuid
from typing import Any, Final

from fdn.bridge.bodies import MessageParts, pattern_of, split_head, subject_of, topic_of
from fdn.bridge.sockets import STOPPING, BridgeSocket
from fdn.client.client import Client
from fdn.errors import DeadlineExceeded, Error
from fdn.messages.subjects import Patterns
from fdn.repetition import repeat

__all__ = ("feed_pulls", "feed_subs", "forward", "submit")

_log = logging.getLogger(__name__)
# Marks an event that was a single frame. Its value is the subject, because a handler's own events inherit headers.
_ONE_FRAME: Final = "zmq-word"
_SLOW: Final = "events arrive faster than the bridge or the program takes them"
_STORE_S: Final = 60.0
_SUBMISSIONS: Final = 64  # at once; events are stored one at a time by default, which keeps their order
_UNCONFIRMED_MAX: Final = 512  # events of a PUSH; a client's whole credit would overflow even a quick subscriber
_CONFIRM_S: Final = 1.0
_SUB_PAUSES_S: Final = (0.001, 0.003, 0.01, 0.03, 0.05)  # a full SUB may delay the other SUBs by their sum
_SUBSCRIBE: Final = b"\1"
_UNSUBSCRIBE: Final = b"\0"


# -- PUB and PUSH


async def forward(socket: BridgeSocket, client: Client) -> None:
    """Pass the messages of a PUB or PUSH to the cluster, until the bridge stops."""
    options = socket.options
    is_stored = options.durable or options.use == "submit"
    slots = asyncio.Semaphore(options.concurrency or (1 if options.durable else _SUBMISSIONS))
    if not is_stored:
        socket.spawn(_confirm(socket, client))
    async for frames in socket.messages():
        try:
            name = options.name
            headers = None
            if not name and len(frames) == 2 and options.body == "raw":  # the usual message of a PUB
                name = subject_of(frames[0])
                payload = frames[1]
            elif not name:
                topic, body = split_head(frames)
                name = subject_of(topic)
                headers = {_ONE_FRAME: name} if len(frames) == 1 else None
                payload = socket.body.read(body)
            else:
                payload = socket.body.read(frames)
            if is_stored:
                await slots.acquire()
                socket.spawn(_store(socket, client, name, payload, headers)).add_done_callback(
                    lambda _: slots.release()
                )
            elif options.use == "cast":
                await client.cast(name, payload)
            else:
                await client.publish(name, payload, headers=headers)
                if options.kind == "push" and not socket.received % _UNCONFIRMED_MAX:
                    await _flush(socket, client)
        except Error as error:
            socket.drop(error)
        except asyncio.CancelledError:
            socket.drop(STOPPING)
            raise


async def submit(client: Client, name: str, payload: Any, spreads: bool, id: str | None = None) -> str:
    """Store a task, and return its id. The payload is the only argument, or with `spreads` a list or map of them."""
    if spreads and isinstance(payload, dict | None):
        return (await client.tasks.submit(name, (), payload, id=id)).id
    return (await client.tasks.submit(name, payload if spreads and isinstance(payload, list) else [payload], id=id)).id


async def _store(socket: BridgeSocket, client: Client, name: str, payload: Any, headers: dict[str, str] | None) -> None:
    """Store an event or task, also through an outage. The id makes each repetition harmless."""
    id = uuid.uuid4().hex

    async def attempt() -> None:
        if socket.options.durable:
            await client.publish(name, payload, headers=headers, id=id)
        else:
            await submit(client, name, payload, socket.options.spread, id)

    try:
        await repeat(attempt, limit_s=socket.options.timeout or _STORE_S)
    except Error as error:
        socket.drop(error)
    except asyncio.CancelledError:
        socket.drop(STOPPING)
        raise


async def _confirm(socket: BridgeSocket, client: Client) -> None:
    """Flush once a second while messages arrive."""
    confirmed = 0
    while not socket.is_stopping:
        await socket.during(asyncio.sleep(_CONFIRM_S), lambda: True)
        if (received := socket.received) != confirmed and await _flush(socket, client):
            confirmed = received


async def _flush(socket: BridgeSocket, client: Client) -> bool:
    """Count the messages that the node has refused or missed as one drop. Return False if the node is too slow."""
    try:
        await client.flush()
    except DeadlineExceeded:  # back-pressure loses nothing
        return False
    except Error as error:
        socket.drop(f"the true number is unknown: {error}")
    return True


# -- SUB and PULL


async def feed_pulls(socket: BridgeSocket, client: Client) -> None:
    """Be a member of the queue group while a PULL is connected."""
    options = socket.options
    group: dict[str, Any] = {"durable" if options.durable else "queue": options.queue}

    async def feed() -> None:
        async with await client.subscribe(options.name, **group) as events:
            _log.info("%s has joined the group %s", socket, options.queue)
            frames = None
            counted = 0  # of `events.dropped`: each event's `missed` reports all overflows before it
            try:
                async for event in events:
                    counted = 0 if options.durable else events.dropped
                    frames = _frames_of(socket, event, options.topic or "none")
                    while frames and socket.send(frames):
                        await socket.until(lambda: socket.is_writable)
                        await asyncio.sleep(0)  # `until` does not suspend once the bridge stops
                    frames = None
            finally:
                _log.info("%s has left the group %s", socket, options.queue)
                if not options.durable:  # a stream delivers these events again
                    socket.drop(_SLOW, events.dropped - counted)
                    socket.drop("the PULL or the bridge has ended", events.pending + bool(frames))

    async def feed_while_connected() -> None:
        await socket.until(lambda: socket.is_writable and socket.connections)
        await socket.during(feed(), lambda: socket.connections)

    await socket.persist(feed_while_connected)


async def feed_subs(socket: BridgeSocket, client: Client) -> None:
    """Keep one subscription for each pattern that the SUBs' prefixes need."""
    options = socket.options
    scope = options.name or ">"
    prefixes: dict[str, set[bytes]] = {}  # by pattern
    feeds: dict[str, asyncio.Task[None]] = {}
    feed = functools.partial(_feed_pattern, socket, client, Patterns[float]())
    # An XPUB reports the first subscription to a prefix, and the end of the last subscription.
    async for frames in socket.messages():
        change, prefix = frames[0][:1], frames[0][1:]
        pattern = scope if options.topic == "none" else pattern_of(prefix, scope)
        if change == _UNSUBSCRIBE and pattern in feeds:
            prefixes[pattern].discard(prefix)
            if not prefixes[pattern]:
                del prefixes[pattern]
                feeds.pop(pattern).cancel()
        elif change == _SUBSCRIBE and pattern in feeds:
            prefixes[pattern].add(prefix)
        elif change == _SUBSCRIBE and pattern and len(feeds) < options.limit:
            prefixes[pattern] = {prefix}
            feeds[pattern] = socket.spawn(socket.persist(functools.partial(feed, pattern)))
        elif change == _SUBSCRIBE:
            _log.warning("%s: the prefix %.100r exceeds %s=", socket, prefix, "limit" if pattern else "subscribe")
    for task in feeds.values():
        task.cancel()


async def _feed_pattern(socket: BridgeSocket, client: Client, ages: Patterns[float], pattern: str) -> None:
    """Send the events of one pattern. Of overlapping subscriptions only the oldest sends, so no event is doubled."""
    async with await client.subscribe(pattern) as events:
        _log.info("%s has subscribed to %s", socket, pattern)
        begun_at = socket.loop.time()
        ages.add(pattern, begun_at)
        try:
            async for event in events:
                is_oldest = min(ages.matching(event.subject)) == begun_at
                if is_oldest and (frames := _frames_of(socket, event, socket.options.topic)) and socket.send(frames):
                    await _send_to_full_sub(socket, frames)
        finally:
            ages.discard(pattern, begun_at)
            if socket.is_stopping:
                socket.drop(STOPPING, events.pending)


async def _send_to_full_sub(socket: BridgeSocket, frames: MessageParts) -> None:
    for pause_s in _SUB_PAUSES_S:  # an XPUB has no signal for room
        await asyncio.sleep(pause_s)
        if not socket.send(frames):
            return
    socket.send_lossily(frames)
    socket.drop("the true number is unknown: a SUB is too slow, and misses events until it catches up")


def _frames_of(socket: BridgeSocket, event: Any, shape: str) -> MessageParts | None:
    """Return the message of an event, and count the missed events before it. `shape` is the option `topic`."""
    missed = 0 if socket.options.durable else event.missed
    if missed > 0:
        socket.drop(_SLOW, missed)
    elif missed:
        _log.warning("%s may have missed events while its node was lost", socket)
    try:
        body = socket.body.write(event.payload)
    except Error as error:
        socket.drop(error)
        return None
    if shape == "none":
        return body
    topic = topic_of(event.subject)
    if shape == "word" or (not shape and event.headers.get(_ONE_FRAME) == event.subject):
        return [topic] if event.payload is None else [b"%b %b" % (topic, body[0]), *body[1:]]
    return [topic, *body]
