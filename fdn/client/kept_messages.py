"""Keeps a client's acknowledged casts or events until its node has delivered them. No I/O.

If the client loses that node first, it *repeats* them at the next one, ahead of all newer messages. So they keep their
order, and outlive the node. Each change of the node after such a loss begins a *term*. A receiver that has a new
message of a later term drops what the former node still delivers.
After the client's `close`, its messages depend on their node alone.

The client imports this module with its first such message. Wire format: `docs/spec/0001-wire.md`, section 4.8.
"""

import collections
import functools
from collections.abc import Collection
from typing import TYPE_CHECKING, Any, Final

from fdn.client.client_link import ClientLink
from fdn.client.client_send_queue import QueuedEnvelope
from fdn.client.codec import Kind, Meta
from fdn.client.connection import Phase
from fdn.client.handshake import DELIVERY_REPORTS, process_of
from fdn.client.pending import Pending
from fdn.client.signals import Signal
from fdn.errors import Unreachable
from fdn.values.durations import NO_LIMIT_S

if TYPE_CHECKING:
    from fdn.client.core import Core

__all__ = ("KeptMessage", "KeptMessages")

# Beyond these limits, only the node keeps the oldest messages.
_KEPT_MAX: Final = 8192
_KEPT_BYTES_MAX: Final = 64 << 20
_SERIES_MASK: Final = 2**62 - 1


class KeptMessage:
    """One acknowledged cast or event.

    Attributes:
        number: Its number in the series; 0 before its first attempt.
        link: The link of its last attempt.
        attempt: The last attempt, which ends with the node's ACK.
        is_repeated: Whether its sender has returned, so that `KeptMessages` waits for the ACK.
    """

    __slots__ = ("attempt", "body", "is_repeated", "link", "meta", "number", "to")

    link: ClientLink
    attempt: Pending

    def __init__(self, to: str, body: bytes, meta: dict[int, Any]) -> None:
        self.to = to
        self.body = body
        self.meta = meta
        self.number = 0
        self.is_repeated = False

    @property
    def is_taken(self) -> bool:
        """Whether a node has ever acknowledged the message."""
        return self.is_repeated or (self.attempt.over and self.attempt.error is None)


class KeptMessages:
    """The undelivered messages of one channel.

    Attributes:
        abandoned: The number of messages and copies that were given up since the last flush.
        changed: Fires when `holds` or `is_repeating` may have changed.
    """

    def __init__(self, core: "Core", channel: str) -> None:
        self._core = core
        self._channel = channel
        self._kind = Kind.CAST if channel == "data" else Kind.EVENT
        self._series = core.new_number() & _SERIES_MASK
        self._last_number = 0
        self._term = 0
        self._forgotten = 0  # the highest number that is neither delivered nor kept
        self._floor = 0  # no receiver may drop a message of an earlier term up to this number
        self._messages: collections.OrderedDict[int, KeptMessage] = collections.OrderedDict()
        self._size = 0
        self._processes: dict[ClientLink, object] = {}  # the node behind each link that has carried a message
        self._doubtful: set[ClientLink] = set()  # the links with a message whose sender has given up
        self._lost: set[object] = set()  # the nodes whose messages await their repetition
        self._repeats: set[Pending] = set()  # the repetitions that await their ACK
        self.abandoned = 0
        self.changed = Signal()

    @property
    def is_repeating(self) -> bool:
        """Whether messages of a lost connection have yet to reach the next node."""
        return bool(self._lost or self._repeats)

    def __contains__(self, message: KeptMessage) -> bool:
        return message.number in self._messages

    def links(self) -> set[ClientLink]:
        """Return the links whose nodes have undelivered messages."""
        return {it.link for it in self._messages.values()}

    @staticmethod
    def new_message(to: str, body: bytes, meta: dict[int, Any]) -> KeptMessage:
        """Return a message for `send`."""
        return KeptMessage(to, body, meta)

    def holds(self, message: KeptMessage) -> bool:
        """Return whether a new message must wait: for the repetitions, or for its key's messages at a former node."""
        if self.is_repeating:
            return True
        if not self._core.formers or (key := message.meta.get(Meta.PARTITION_KEY)) is None:
            return False
        link = self._core.connection.links[self._channel]
        return any(it.link is not link and it.meta.get(Meta.PARTITION_KEY) == key for it in self._messages.values())

    def send(self, message: KeptMessage, attempt: Pending) -> None:
        """Queue an attempt of a new message on the ready link. Pass the message to `end_attempt` afterwards."""
        if not message.number:
            message.number = self._last_number = self._last_number + 1
        self._queue(message, attempt, self._floor)
        self._messages[message.number] = message
        self._size += len(message.body)
        while len(self._messages) > _KEPT_MAX or self._size > _KEPT_BYTES_MAX:
            oldest = next(iter(self._messages.values()))
            if not oldest.is_taken:
                break  # its sender holds it anyway
            self._forget(oldest)

    def end_attempt(self, message: KeptMessage) -> None:
        """Keep a message only if its node has taken it, and will report its delivery."""
        if message.number not in self._messages or message.is_repeated:
            return
        if not message.attempt.over and message.attempt.sent:
            self._doubtful.add(message.link)
        if not (message.is_taken and DELIVERY_REPORTS in message.link.features):
            self._remove(message.number)

    def on_delivered(self, body: Any) -> None:
        """Handle a node's notice of the messages that it has delivered, and of the copies that it has given up."""
        match body:
            case [self._series, list(numbers), int(abandoned), *_]:
                self.abandoned += abandoned
                for number in numbers:
                    if type(number) is int:
                        self._remove(number)

    def on_lost(self, links: Collection[ClientLink]) -> None:
        """Prepare the repetition, if one of these links has undelivered messages. Call it before their calls fail."""
        used = self._doubtful | self.links()
        nodes = {link: self._processes.pop(link) for link in links if link in self._processes}
        self._doubtful.difference_update(links)
        if not (lost := {node for link, node in nodes.items() if link in used}):
            return
        self._lost |= lost
        repeats, self._repeats = self._repeats, set()
        for attempt in repeats:
            self._core.forget(attempt)
        for message in [it for it in self._messages.values() if not it.is_taken]:
            # Its sender tries again, behind the repetitions and in their term.
            self._remove(message.number)
            attempt = message.attempt
            if attempt.outgoing is not None and not (attempt.sent and message.link in links):
                attempt.outgoing.dropped = True
                lost_node = f"this client lost a node before it had an answer to {message.to}"
                attempt.fail(Unreachable(lost_node, hint="try again", maybe_carried_out=attempt.sent))

    def on_left(self, link: ClientLink, now: float) -> None:
        """Take back the messages that a former node can only keep for absent receivers."""
        if any(it.link is link and it.is_taken for it in self._messages.values()):
            self.on_lost([link])
            self.repeat(now)

    def repeat(self, now: float) -> None:
        """Repeat the messages after a loss, as soon as the channel is ready."""
        connection = self._core.connection
        if not self._lost or connection.phase is not Phase.READY:
            return
        if self._messages and not connection.ensure_channel(self._channel, now).ready:
            return
        link = connection.links[self._channel]
        if self._messages and (pause := next((it for it in link.fences if it.is_pause), None)):
            # The node has just restarted, and the receivers are still returning.
            pause.changed.add(lambda: self.repeat(self._core.notices.ticked_at) if link.ready else None)
            return
        if self._lost != {process_of(connection.node)}:
            self._term += 1
            self._floor = self._forgotten
        self._lost.clear()
        for message in list(self._messages.values()):
            message.is_repeated = True
            self._repeat(message, now)
        self.changed.fire()

    def close(self) -> None:
        """Leave the messages to their nodes, because the client closes."""
        self._repeats.clear()
        self._lost.clear()
        self._doubtful.clear()
        self._processes.clear()
        for message in list(self._messages.values()):
            self._forget(message)
        self.changed.fire()

    def _repeat(self, message: KeptMessage, now: float) -> None:
        link = self._core.connection.links[self._channel]
        if self._kind == Kind.CAST and DELIVERY_REPORTS not in link.features:
            self._give_up(message, f"{link.endpoint} is too old for a cast with delivery=")
            return
        attempt = Pending(message.to, self._channel, self._core.new_number(), now + NO_LIMIT_S)
        message.meta = {**message.meta, Meta.DELIVERY: [0]}  # no sender waits for a confirmation
        self._queue(message, attempt, None)
        self._repeats.add(attempt)
        attempt.signal.add(functools.partial(self._on_repeated, message, attempt))

    def _on_repeated(self, message: KeptMessage, attempt: Pending) -> None:
        if attempt not in self._repeats:
            return
        self._repeats.remove(attempt)
        attempt.outgoing = None
        is_leaving = attempt.link is not None or bool(self._core.moves.reason)
        if attempt.error is None:
            if DELIVERY_REPORTS not in message.link.features:
                self._remove(message.number)
        elif not (is_leaving and isinstance(attempt.error, Unreachable)):  # otherwise the next node gets it
            self._give_up(message, attempt.error.message)
        if not self._repeats:
            self.changed.fire()

    def _queue(self, message: KeptMessage, attempt: Pending, floor: int | None) -> None:
        connection = self._core.connection
        message.link = connection.links[self._channel]
        message.attempt = attempt
        self._processes[message.link] = process_of(connection.node)
        meta = {**message.meta, Meta.TERM: (self._series, message.number, self._term, floor)}
        outgoing = QueuedEnvelope(self._kind, message.to, attempt.number, message.body, 0.0, meta, attempt.on_sent)
        self._core.send_acknowledged(attempt, outgoing)

    def _give_up(self, message: KeptMessage, reason: str) -> None:
        """Count a message that cannot be repeated. Its former node may still deliver it."""
        self._forget(message)
        self._floor = self._forgotten
        self.abandoned += 1
        self._core.drops.report("cast" if self._kind == Kind.CAST else "event", message.to, reason)

    def _forget(self, message: KeptMessage) -> None:
        self._forgotten = max(self._forgotten, message.number)
        self._remove(message.number)

    def _remove(self, number: int) -> None:
        if (message := self._messages.pop(number, None)) is not None:
            self._size -= len(message.body)
            if self._core.formers:
                self.changed.fire()
