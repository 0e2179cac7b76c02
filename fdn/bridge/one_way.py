"""Serves PUB and PUSH programs: forwards their messages to the cluster as events, casts or tasks.

These sockets have no replies, so the bridge counts and logs each message that it cannot pass on. While the cluster is
slow, the bridge stops reading, and a PUSH then blocks. A PUSH also waits for an absent receiver, and for a full PULL.

Tasks and durable events are stored one by one, with retries. Other messages are only handed to the client, and stay
*unconfirmed* until a flush, about once a second, decides how they are counted.

A PUSH sends such messages in *windows*, each bounded in bytes and time. Before each window, it polls the receivers
(`fdn.bridge.receivers`):

- If the receivers have capacity, or are unknown, the window opens.
- If there are receivers without capacity, the PUSH waits without a time limit.
- If a known consumer group is absent beside other receivers, the PUSH waits for the client's timeout, at most
  `_ABSENT_GROUP_S`, and then forgets that group.
- If there is no receiver, the PUSH waits for the client's timeout, and then sets `_has_no_receiver`. While that is set,
  windows open without a wait, and their messages count as dropped or unknown.
"""

import asyncio
import functools
import itertools
import logging
import uuid
from typing import Any, Final

from fdn.bridge.bodies import (
    ONE_FRAME,
    WHOLE,
    MessageParts,
    split_head,
    subject_of,
    truncated_subject,
    within_size_limit,
)
from fdn.bridge.bridge_end import STOPPING, UNSERVED_S
from fdn.bridge.large_messages import LARGE_BYTES
from fdn.bridge.receivers import AwaitedGroups, ReceiverCounts, has_capacity
from fdn.bridge.sockets import BridgeSocket
from fdn.client.client import Client
from fdn.errors import DeadlineExceeded, Error
from fdn.messages.subject_matching import PatternTrie
from fdn.scopes.background import cancel_all, start_task
from fdn.system_requests.retry import with_retries
from fdn.values.argument_notes import or_omitted
from fdn.values.backoff import Backoff

__all__ = ("forward", "submit")

# How long the storing of a task or durable event is retried, unless `timeout=` is set.
_STORE_S: Final = 60.0
# concurrent task submissions; events are stored one at a time by default, which keeps their order
_SUBMISSIONS: Final = 64
# The window: the bytes that a PUSH may send after one check of its receivers. A client's whole credit would overflow
# even a quick subscriber.
_WINDOW_BYTES: Final = 2 * 1024 * 1024
_MESSAGE_BYTES: Final = _WINDOW_BYTES // 512  # the overhead that each message counts against the window
_WINDOW_S: Final = 0.1  # a window's lifetime; well below the time for which a leaving PULL stays subscribed
_SHORT_TOPIC_BYTES: Final = 64  # the subject of such a topic needs no truncation, even if each byte is percent-encoded
_CONFIRM_S: Final = 1.0
_FULL_S: Final = 10.0  # how long a PUSH waits for a full PULL before the bridge logs the wait
_ABSENT_GROUP_S: Final = 60.0  # the longest time for which an absent group delays a subject's other receivers
# the bridge warns if the waiting messages of one connection may exceed this
_WAITING_BYTES_QUIET: Final = 512 * 1024 * 1024
_BACKOFF: Final = Backoff(0.002, 0.1)


async def forward(socket: BridgeSocket, client: Client) -> None:
    """Pass the messages of a PUB or PUSH to the cluster, until the bridge stops."""
    if socket.options.durable or socket.options.use == "submit":
        await _store_all(socket, client)
    else:
        await _Sender(socket, client).run()


def _shape_of(socket: BridgeSocket) -> dict[str, str] | None:
    """Return the headers that mark a PUB's message under a fixed subject as having no topic, or None."""
    return {WHOLE: socket.options.name} if socket.options.kind == "pub" and socket.options.name else None


def _read(socket: BridgeSocket, frames: MessageParts) -> tuple[str, Any, dict[str, str] | None]:
    """Return a message's name in the cluster, its payload, and the headers that record its framing."""
    if name := socket.options.name:
        return name, socket.body.read(within_size_limit(frames)), _shape_of(socket)
    # The exact type test excludes `Oversized`, a subclass of `list`.
    is_pair = len(frames) == 2 and type(frames) is list
    if is_pair and len(frames[0]) <= _SHORT_TOPIC_BYTES and socket.options.body == "raw":  # the usual message
        return subject_of(frames[0]), frames[1], None
    topic, body = split_head(within_size_limit(frames))
    subject, is_complete = truncated_subject(topic)
    # The subject cannot restore a truncated topic, so the payload keeps the whole message.
    if not is_complete:
        return subject, socket.body.read(frames), {WHOLE: subject}
    return subject, socket.body.read(body), {ONE_FRAME: subject} if len(frames) == 1 else None


def _own_groups(socket: BridgeSocket) -> set[str]:
    """Return the groups in which the PULLs of the same bridge receive the events of a PUSH."""
    groups = PatternTrie[str]()
    for end in socket.all_ends:
        if end.options.kind == "pull":
            groups.add(end.options.name, end.options.queue)
    return set(groups.matching(socket.options.name)) if socket.options.use == "publish" else set()


class _Sender:
    """Sends events or casts, and counts them when the node has confirmed them."""

    def __init__(self, socket: BridgeSocket, client: Client) -> None:
        self._socket = socket
        self._client = client
        self._is_cast = socket.options.use == "cast"
        self._receivers = ReceiverCounts(client, "call" if self._is_cast else "publish", socket.options.name)
        self._groups = AwaitedGroups(_own_groups(socket))
        # The messages given to the client that no confirmation has counted yet.
        self._unconfirmed = 0
        self._confirming = asyncio.Lock()
        self._has_no_receiver = False  # whether the wait for a receiver has timed out
        # The bytes left in a PUSH's window. At 0 or below, or after `_window_ends_at`, the next message opens a new
        # one.
        self._window_bytes = 0
        self._window_ends_at = 0.0

    async def run(self) -> None:
        socket = self._socket
        client = self._client
        is_push = socket.options.kind == "push"
        now = socket.loop.time
        fixed = socket.options.name
        # The usual message needs no conversion: one raw frame under a fixed name, or a topic and one raw frame.
        # No message has 0 frames, so with another `body` none is usual.
        usual_frames = 0 if socket.options.body != "raw" else 1 if fixed else 2
        shape = _shape_of(socket)
        confirming = start_task(self._confirm_regularly())
        try:
            async for frames in socket.messages():
                socket.received += 1
                try:
                    is_usual = len(frames) == usual_frames and socket.last_bytes <= LARGE_BYTES
                    if is_usual and (fixed or len(frames[0]) <= _SHORT_TOPIC_BYTES):
                        name, payload, headers = fixed or subject_of(frames[0]), frames[-1], shape
                    else:
                        name, payload, headers = _read(socket, frames)
                    if is_push:
                        if self._window_bytes <= 0 or now() > self._window_ends_at:
                            await self._open_window()
                        self._window_bytes -= socket.last_bytes + _MESSAGE_BYTES
                    if self._is_cast:
                        await client.cast(name, or_omitted(payload))
                    else:
                        await client.publish(name, or_omitted(payload), headers=headers)
                    self._unconfirmed += 1
                except Error as error:
                    socket.drop(error)
                except asyncio.CancelledError:
                    socket.drop(STOPPING)
                    raise
            await self._confirm()
        finally:
            await cancel_all(confirming)
            socket.count_unknown(f"{STOPPING} before the node's confirmation", self._unconfirmed)

    async def _open_window(self) -> None:
        """Open a PUSH's next window, once a receiver has capacity or `timeout` has passed without any receiver."""
        socket = self._socket
        name = socket.options.name
        if self._has_no_receiver or (self._window_bytes <= 0 and not self._is_cast):
            await self._confirm()
        begun_at = last_seen_at = socket.loop.time()
        for attempt in itertools.count(1):
            polled_at = socket.loop.time()
            counts = await self._receivers.fetch()
            # `counts` is None if the receivers are unknown, and empty if there is no receiver.
            if counts is None:
                self._has_no_receiver = False
                break
            if counts and not has_capacity(counts):
                self._has_no_receiver, last_seen_at = False, polled_at
                if polled_at - begun_at >= _FULL_S:
                    socket.log(logging.INFO, "the PUSH waits, because each PULL of a group for %s is full", name)
            elif self._awaits_group(counts, polled_at, last_seen_at):
                self._has_no_receiver = False
            elif counts:
                self._has_no_receiver = False
                break
            # Stop waiting. The messages sent from now on count as dropped or unknown, so count the earlier ones first.
            elif self._has_no_receiver or polled_at - last_seen_at >= self._client.timeout:
                await self._confirm()
                self._has_no_receiver = True
                break
            elif polled_at - last_seen_at >= UNSERVED_S:
                socket.warn("the PUSH waits, because %s has no receiver", name)
            waiting_bytes = socket.last_bytes * socket.receiving_hwm
            if polled_at - begun_at >= UNSERVED_S and waiting_bytes > _WAITING_BYTES_QUIET:
                socket.warn("the waiting messages can take %d MB of memory; lower limit=", waiting_bytes // 10**6)
            await asyncio.sleep(_BACKOFF.delay_s(attempt))
        self._window_bytes = _WINDOW_BYTES
        self._window_ends_at = socket.loop.time() + _WINDOW_S

    def _awaits_group(self, counts: dict[str, int], now: float, waiting_since: float) -> bool:
        """Return whether the PUSH must wait for an absent group, although its subject has other receivers."""
        socket = self._socket
        name = socket.options.name
        if not (absent := self._groups.absent(counts, now)):
            return False
        waited_s = now - waiting_since
        is_over = self._has_no_receiver or socket.is_stopping or waited_s >= self._client.timeout
        if overdue := self._groups.give_up(now if is_over else now - _ABSENT_GROUP_S):
            socket.warn("the group %s misses the messages of %s until it has a receiver", ", ".join(overdue), name)
        elif waited_s >= UNSERVED_S:
            socket.warn("the PUSH waits, because %s has no receiver in the group %s", name, ", ".join(absent))
        return absent != overdue

    async def _confirm_regularly(self) -> None:
        while True:
            await asyncio.sleep(_CONFIRM_S)
            await self._confirm()

    async def _confirm(self) -> None:
        """Flush the client, and count the messages since the last confirmation as sent, dropped or unknown.

        If the node is too slow to confirm, they remain for the next confirmation.
        """
        socket = self._socket
        async with self._confirming:
            if not (count := self._unconfirmed):
                return
            has_no_receiver = self._has_no_receiver
            try:
                await self._flush()
            except DeadlineExceeded:  # back-pressure loses nothing
                return
            except Error as error:
                socket.count_unknown(error, count)
            else:
                if not has_no_receiver:
                    socket.sent += count
                # An empty dict means that there is still no receiver; None means unknown.
                elif await self._receivers.fetch() == {}:
                    socket.drop(f"{socket.options.name} has had no receiver within timeout=", count)
                else:
                    socket.count_unknown("they were sent while a receiver appeared", count)
            self._unconfirmed -= count

    async def _flush(self) -> None:
        client = self._client
        await client._await_steps(client._operations.flush(None, "data" if self._is_cast else "events"))


# -- tasks and durable events


async def submit(client: Client, name: str, payload: Any, spreads: bool, id: str | None = None) -> str:
    """Store a task, and return its id. The payload is the only argument, or with `spreads` a list or map of them."""
    if spreads and isinstance(payload, dict | None):
        return (await client.tasks.submit(name, (), payload, id=id)).id
    return (await client.tasks.submit(name, payload if spreads and isinstance(payload, list) else [payload], id=id)).id


async def _store_all(socket: BridgeSocket, client: Client) -> None:
    slots = asyncio.Semaphore(socket.options.concurrency or (1 if socket.options.durable else _SUBMISSIONS))
    storing_bytes = 0

    def on_stored(size: int, task: object) -> None:
        nonlocal storing_bytes
        storing_bytes -= size
        slots.release()
        socket.changed.set()

    async for frames in socket.messages():
        socket.received += 1
        try:
            await socket.until(lambda: storing_bytes < socket.queue_bytes_max, outlasts_stop=True)  # noqa: B023
            await slots.acquire()
        except asyncio.CancelledError:
            socket.drop(STOPPING)
            raise
        storing_bytes += socket.last_bytes
        socket.spawn(_store(socket, client, frames)).add_done_callback(functools.partial(on_stored, socket.last_bytes))


async def _store(socket: BridgeSocket, client: Client, frames: MessageParts) -> None:
    """Store an event or task, and retry through an outage. The id makes the retries idempotent."""
    id = uuid.uuid4().hex

    async def attempt() -> None:
        name, payload, headers = _read(socket, frames)
        if socket.options.durable:
            await client.publish(name, or_omitted(payload), headers=headers, id=id)
        else:
            await submit(client, name, payload, socket.options.spread, id)

    try:
        await with_retries(attempt, limit_s=socket.options.timeout or _STORE_S)
    except Error as error:
        if error.facts.get("maybe_carried_out") or isinstance(error, DeadlineExceeded):
            socket.count_unknown(error, 1)
        else:
            socket.drop(error)
    except asyncio.CancelledError:
        socket.count_unknown(f"{STOPPING} before the node's confirmation", 1)
        raise
    else:
        socket.sent += 1
