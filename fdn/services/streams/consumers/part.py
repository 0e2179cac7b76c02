"""Durable subscriptions and replay as a part: the node's own consumers, and the groups of the streams that it leads."""

import asyncio
import contextlib
import itertools
import logging
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.declarations import DeclaredSubscription
from fdn.errors import ConfigError, DeadlineExceeded, NotFound, NotLeader, Unreachable
from fdn.handlers.holdup_watch import WatchedReceiver, holdup_problem
from fdn.keys.request_permissions import acts_of
from fdn.messages.subject_matching import PatternTrie, valid_pattern
from fdn.parts import typed_request
from fdn.runtime.control.request_dispatch import dispatch
from fdn.runtime.parts.part import Part
from fdn.services.streams.consumers.handler_adapters import event_handler, payload_handler, stored_handler
from fdn.services.streams.consumers.options import durable_options
from fdn.services.streams.consumers.other_streams import unfinished_streams
from fdn.services.streams.consumers.requests import (
    POLL_S,
    DeleteGroup,
    DropDeadLetters,
    FindFormerStreams,
    FindStreams,
    JoinGroup,
    LeaderQuery,
    RetryDeadLetters,
    UpdateGroup,
)
from fdn.services.streams.consumers.stream_groups import StreamGroups
from fdn.services.streams.consumers.subscription import DurableSubscription
from fdn.services.streams.part import StreamsPart
from fdn.system_requests.typed import A, Port, Request
from fdn.values.durations import Duration, to_seconds
from fdn.values.redefinitions import note_declared
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel
    from fdn.parts import PartOf
    from fdn.runtime.membership.view import View
    from fdn.services.streams.consumers.group_coordinator import GroupCoordinator
    from fdn.services.streams.stream_leader import StreamLeader

__all__ = ("ConsumerStats", "ConsumersPart")

_log = logging.getLogger(__name__)
_PREFIX: Final = "fdn.stream."
_AT_LEADER: Final = "consumers."  # replaces `_PREFIX` in a request's name when a node forwards it to a stream's leader


@dataclass(frozen=True, slots=True)
class ConsumerStats:
    """Durable subscriptions on one node."""

    subscriptions: int
    stopped: int  # subscriptions that have stopped by themselves
    groups: tuple[dict[str, Any], ...]  # the groups of the streams that this node leads


class ConsumersPart(Part):
    """Runs the node's durable subscriptions, forwards consumer requests, and coordinates groups on a leader.

    The first durable subscription, replay or request loads this part.
    """

    def __init__(self, kernel: "Kernel", declared: "PartOf") -> None:
        super().__init__(kernel, declared)
        self.port: Port = _OwnPort(self)
        self._groups_by_leader: dict[StreamLeader, StreamGroups] = {}
        # a dict as an ordered set
        self._subscriptions: dict[DurableSubscription[Any], None] = {}
        self._by_pattern: PatternTrie[DurableSubscription[Any]] = PatternTrie()
        self._unstarted: list[DurableSubscription[Any]] = []
        # the subscriptions that have stopped with an error, by group
        self._failed: dict[str, DurableSubscription[Any]] = {}
        self._stopped = 0
        self._silent_streams: set[str] = set()  # the former streams whose outage is logged
        self._is_closed = False

    async def declare(self, declarations: Sequence[DeclaredSubscription]) -> tuple[()]:
        """Add the apps' subscriptions. Each starts when the node is ready, and waits for its stream."""
        for declaration in declarations:
            added = self._add(is_declared=True, **self.kernel.node._subscription_options(declaration))
            added._declared_at = self.kernel.wall()
            self._unstarted.append(added)
            note_declared(self.kernel.node, declaration, added)
        return ()

    async def on_declared(self) -> None:
        """Refuse apps whose subscriptions can never run together, as far as the streams are known.

        Raises:
            ConfigError: Two subscriptions share a durable name and a stream, and differ in pattern or order.
        """
        declared = dict.fromkeys((it.durable, it.pattern, it._options.ordered_by) for it in self._unstarted)
        for (group, pattern, ordered_by), (other_group, other, other_ordered_by) in itertools.combinations(declared, 2):
            if group != other_group:
                continue
            streams = await self.kernel.load(StreamsPart)
            with contextlib.suppress(DeadlineExceeded):
                await streams.settled()
            for stream in set(streams.overlapping(pattern)).intersection(streams.overlapping(other)):
                raise ConfigError(
                    f"two subscriptions have durable={group!r} in stream {stream}: {pattern!r} with "
                    f"ordered_by={ordered_by or None!r}, and {other!r} with ordered_by={other_ordered_by or None!r}",
                    hint="a durable name has one pattern and one order; give each subscription its own name",
                )

    async def subscribe(
        self, pattern: str, handler: Callable[..., Any] | None, timeout: float | None, **options: Any
    ) -> DurableSubscription[Any]:
        """Add a subscription, and return when its group is stored."""
        subscription = self._add(pattern, handler, **options)
        await subscription._open(timeout)
        if (failed := self._failed.get(subscription.durable)) is not None and not failed._is_declared:
            del self._failed[subscription.durable]
        return subscription

    def on_ready(self) -> None:
        while self._unstarted:
            subscription = self._unstarted.pop(0)
            # The group is created in the background, and the program may publish before that.
            if subscription._options.since == "now":
                subscription._since = self.kernel.wall()
            subscription._start()

    def on_subjects(self, subjects: Iterable[str]) -> None:
        """Wake the matching subscriptions to join again, because a stream has begun to store these subjects."""
        for pattern in sorted(subjects):
            for subscription in self._by_pattern.overlapping(pattern):
                subscription._rejoin.set()

    def on_view(self, view: "View") -> None:
        for coordinator in self._coordinators():
            coordinator.expire_consumers()

    def idle_s(self) -> float:
        return min((it.idle_s() for it in self._coordinators()), default=math.inf)

    def skip(self, seconds: float) -> None:
        for coordinator in self._coordinators():
            coordinator.skip(seconds)

    def _coordinators(self) -> "list[GroupCoordinator]":
        return [it for groups in self._groups_by_leader.values() for it in groups.coordinators.values()]

    async def drain(self) -> None:
        await asyncio.gather(*(each.close() for each in self._subscriptions))

    def unfinished(self) -> int:
        return sum(each.pending for each in self._subscriptions)

    async def leave(self) -> None:
        await asyncio.gather(*(each._abort() for each in self._subscriptions))

    async def close(self) -> None:
        self._is_closed = True
        for groups in self._groups_by_leader.values():
            groups.close()
        await asyncio.gather(*(each._abort(leave_s=0.0) for each in self._subscriptions))

    async def measure(self) -> None:
        """Refresh `lag_s` of the groups in `stats`. The metrics call this before they read."""
        for coordinator in self._coordinators():
            await coordinator.measure_lag()

    def stats(self) -> ConsumerStats:
        rows = tuple(
            coordinator.describe()
            for groups in self._groups_by_leader.values()
            for coordinator in groups.coordinators.values()
        )
        return ConsumerStats(len(self._subscriptions), self._stopped, rows)

    def problems(self) -> Iterable[Problem]:
        # A stopped subscription is reported until the program has seen its error. One that an app declares stays
        # reported.
        failed = (each for each in self._failed.values() if each._is_declared or not each._is_noticed)
        found = (_problem_of(each, self.kernel.identity.name) for each in (*failed, *self._subscriptions))
        return [
            *filter(None, found),
            *(each for groups in self._groups_by_leader.values() for each in groups.problems()),
        ]

    async def respond(self, request: Request, timeout_s: float | None) -> Any:
        streams = await self.kernel.load(StreamsPart)
        if isinstance(request, FindStreams):
            await streams.settled()
            names = sorted(streams.overlapping(valid_pattern(request.pattern)))
            if not names and self.kernel.events.gate.is_uninformed:
                message = f"node {self.kernel.identity.name} has not met its cluster, and cannot know its streams"
                raise Unreachable(message, hint="start the other nodes; see `fdn members`")
            return names
        if isinstance(request, FindFormerStreams):
            return await self._former_streams(streams, request)
        assert isinstance(request, LeaderQuery)
        # the permission covers only the pattern, so the stream must store that pattern
        if isinstance(request, JoinGroup):
            await streams.settled()
            is_stored = request.stream in streams.overlapping(valid_pattern(request.pattern))
            if not is_stored and request.stream not in streams.formerly_storing(request.pattern):
                message = f"no stream {request.stream[:200]!r} stores a subject of {request.pattern!r}"
                raise NotFound(message, hint="`fdn stream ls` lists the streams and their subjects")
        if isinstance(request, DeleteGroup | UpdateGroup | RetryDeadLetters | DropDeadLetters):
            # `order` is the request id, by which the leader recognises a retry.
            request.order = f"{request.NAME}/{request.order or streams.new_request_id()}"
        name = request.NAME.replace(_PREFIX, _AT_LEADER)
        return await streams.request_leader(request.stream, name, request, timeout_s=timeout_s or 2 * POLL_S)

    async def _former_streams(self, streams: StreamsPart, query: FindFormerStreams) -> list[str]:
        await streams.settled()
        names = streams.formerly_storing(valid_pattern(query.pattern))
        if not names or not query.group:
            return names
        names, silent = await unfinished_streams(streams, query)
        if silent:
            if silent not in self._silent_streams:
                self._silent_streams.add(silent)
                _log.warning("stream %s does not answer; its earlier events of %s wait for it", silent, query.pattern)
            # The node's own subscriptions join again. A client's do so by themselves.
            self.kernel.loop.call_later(POLL_S, self.on_subjects, [query.pattern])
        return names

    def on_leading(self, leader: "StreamLeader") -> StreamGroups:
        """Return the groups of a stream that this node leads. The first call restores them."""
        if leader.ended or self._is_closed:  # the streams close after this part
            raise NotLeader(f"this node has stopped leading stream {leader.name}")
        if leader not in self._groups_by_leader:
            self._groups_by_leader[leader] = StreamGroups(leader, self.kernel)
            # `on_end` is a dict that serves as an ordered set of callbacks.
            leader.on_end[lambda: self._groups_by_leader.pop(leader).close()] = None
        return self._groups_by_leader[leader]

    async def handle_stream_request(self, leader: "StreamLeader", sender: str, request: str, body: msgspec.Raw) -> Any:
        """Reply to a member's request for a stream that this node leads. A duplicate gets the stored first reply."""
        name, payload = request.replace(_AT_LEADER, _PREFIX, 1), msgspec.msgpack.decode(body)
        # `found[1]` is the request's class.
        found = typed_request(name)
        if found is None or not issubclass(found[1], LeaderQuery):
            raise NotFound(f"a stream's leader does not answer {request[:200]!r}")
        self._check(sender, name, payload)
        decoded = found[1].from_payload(payload)
        # Only the operators' requests have `order`, their request id.
        if (request_id := getattr(decoded, "order", "")) and (
            first := leader.request_replies.find(request_id)
        ) is not None:
            # The stored reply may be uncommitted. An empty write waits for its commit.
            await leader.write({})
            return msgspec.msgpack.decode(first)
        with leader.request_replies.keeping_refusal(request_id, leader.write):
            reply = await dispatch(decoded, self.on_leading(leader))
        self._check(sender, name, payload)  # the rules may have changed during a long wait
        return reply

    def _check(self, member: str, request: str, payload: Any) -> None:
        """Raise the denial if `member` lacks a permission that the request needs."""
        if (check_permission := self.kernel.events.check_permission) is not None:
            for act, subject in acts_of(request, payload):
                if denied := check_permission(member, act, subject):
                    raise denied

    def _add(
        self,
        pattern: str,
        handler: Any,
        *,
        payload: Any = None,
        takes_event: bool = False,
        takes_stored: bool = False,
        is_declared: bool = False,
        **options: Any,
    ) -> DurableSubscription[Any]:
        kernel, checked = self.kernel, durable_options(pattern, handler, **options)
        kernel.events.check_may_subscribe(pattern, len(self._subscriptions))
        kernel.recorder.tables["event.in"].declare(pattern)
        # The handler takes the stored event (`takes_stored`), a `DurableEvent` (`takes_event`), or else only the
        # payload.
        if takes_stored:
            handler = stored_handler(handler, kernel)
        elif handler is not None:
            handler = (
                event_handler(handler, payload, kernel) if takes_event else payload_handler(handler, pattern, kernel)
            )
        consumer = f"{kernel.identity.node}/{kernel.identity.generation}/{kernel.rng.getrandbits(40):x}"
        subscription = DurableSubscription[Any](
            # The last three arguments are `siblings`, `is_declared` and `is_on_member`.
            self.port,
            checked,
            consumer,
            handler,
            payload,
            self._on_closed,
            self._subscriptions,
            is_declared,
            True,
        )
        self._by_pattern.add(subscription.pattern, subscription)
        self._subscriptions[subscription] = None
        return subscription

    def _on_closed(self, subscription: DurableSubscription[Any]) -> None:
        del self._subscriptions[subscription]
        self._by_pattern.discard(subscription.pattern, subscription)
        if subscription.error is not None:
            self._stopped += 1
            self._failed = {group: it for group, it in self._failed.items() if it._is_declared or not it._is_noticed}
            self._failed[subscription.durable] = subscription
            text = f"durable subscription {subscription.durable} to {subscription.pattern} has stopped"
            self.kernel.journal.write("stream", subscription.durable, text, cause=subscription.problem, level="error")


class _OwnPort(Port):
    """The port of the node's own subscriptions. It works until the part closes, and copies no batch of events."""

    def __init__(self, part: ConsumersPart) -> None:
        super().__init__()
        self._part, self._kernel = part, part.kernel

    async def send_request(self, request: Request[A], timeout: Duration | None = None) -> A:
        reply: A = await self._part.respond(request, to_seconds("timeout", timeout) or self.timeout_s)
        return reply

    async def send(self, name: str, payload: Any, timeout_s: float | None = None) -> Any:
        return await self._kernel.host.run(self._kernel.control.requests.handle_locally(name, payload))

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def wall(self) -> float:
        return self._kernel.wall()

    def steady(self) -> float:
        return self._kernel.loop.time()

    @property
    def timeout_s(self) -> float:
        return self._kernel.settings.calls.timeout_s


def _problem_of(subscription: DurableSubscription[Any], node: str) -> Problem | None:
    """Describe a subscription that handles no events, unless an outage of its stream is the cause."""
    error, is_declared = subscription.error or subscription._refusal, subscription._is_declared
    what = f"The durable subscription {subscription.durable} to {subscription.pattern} on {node}"
    facts: dict[str, Any] = {"subject": f"{subscription.durable}@{node}", "node": node, "reason": str(error or "")}
    if error is None:
        if (holdup := subscription._holdups.current) is not None:
            receiver = WatchedReceiver(subscription, subscription.pattern, is_service=False)
            return holdup_problem(receiver, holdup, holdup.known_s, node)
        if is_declared and not subscription._has_tried and not subscription.closed:
            sentence = f"{what} is joining its group"
            return Problem(kind="subscription_starting", level="notice", sentence=sentence, unready=True, **facts)
        return None
    if subscription.error is None and isinstance(error, NotFound) and not subscription._has_joined:
        sentence = f"{what} waits for a stream"
        return Problem(kind="subscription_waiting", sentence=sentence, look="fdn stream ls", hold_s=60, **facts)
    state = (
        "has stopped" if subscription.error else "has lost its stream" if isinstance(error, NotFound) else "is refused"
    )
    return Problem(
        kind="subscription_stopped",
        level="critical",
        sentence=f"{what} {state}",
        look="fdn stream consumer ls",
        hold_s=10,
        unready=is_declared,
        **facts,
    )
