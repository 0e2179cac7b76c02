"""The calling side of calls and casts: it chooses a node, sends the request, and awaits the reply.

A node that cannot be dialled has certainly not received the request, so the next node is tried at once.
`fdn.calls.pending_calls` matches replies to calls, and `fdn.calls.stream_calls` has the streaming calls.

A failed attempt of a call is retried in five cases:

- A node has returned the call, because its client is full and another node has a free one. This uses up no retry.
- An instance has refused the arguments, and another instance remains. This uses up no retry.
- A stopping instance has not begun the call, and has moved, or an untried one remains. This retry is immediate.
- `OpenAttempts` has abandoned the attempt, which needs a `Retry` with a retry left. This retry is immediate too.
- `RetryDecider` allows it, and the deadline leaves time. A call that may have run needs its caller's `Retry` for that.

`cast` and `call` are hot paths, and inline their common cases. Each must keep the effect of the code that it copies:

- Consecutive casts to one node are appended to an *open run*: one RUN frame that the connection has not sent yet. This
  copies `OpenRun.add`. Any other message on that connection closes the run, which keeps the order. Appended casts are
  not counted yet, so call `_count_run` before reading the counters, and `_leave_run` before replacing the run.
- A small call on an open link copies `PendingCalls._send_call`. It checks `calls.in_flight_max`, and makes the same
  entries in `_pending` and in its deadline's bucket. Only the general path creates a missing bucket.

A *cast* is a one-way message. A `Route` lists the instances of a target: `route.to` is the target on the wire, and
`route.only` is their node if they have just one. The *scope* holds the current task's deadline, trace and headers.
An *allowance* is a permit to send to a service whose mailbox is full. A *lane* is one of the parallel links to a node.
"""

import asyncio
import random
from asyncio import Future
from collections.abc import Awaitable, Callable, Iterable, Sequence
from math import floor
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.calls.attempts import OpenAttempts
from fdn.calls.connector import CallPath, Connector, LaneSender
from fdn.calls.load_shedding import CallBacklogs
from fdn.calls.loopback import DirectOutlet
from fdn.calls.pending_calls import PendingCalls
from fdn.calls.retry import Retry, RetryDecider
from fdn.calls.returned_casts import ReturnedCasts
from fdn.errors import BadRequest, DeadlineExceeded, Error, may_have_run, retry_needs_s
from fdn.handlers.callees import note_callee
from fdn.handlers.dispatch import PING, Dispatcher
from fdn.handlers.worker_tasks import yield_to_loop
from fdn.messages.borrowed_sends import send_borrowed, send_with_options
from fdn.messages.completed_future import completed_future
from fdn.messages.observers import begin, end, report_fault
from fdn.messages.payloads import DECODE_ERRORS, encode, encode_value, open_parcel, validation_error
from fdn.messages.route_directory import RETURNS_MAX, Directory, Route
from fdn.messages.send_deadline import send_deadline
from fdn.messages.timing_wheel import TICKS_PER_S
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.data.outlets import LinkOutlet, does_not_fit_frame
from fdn.runtime.data.send_options import SendOptions
from fdn.runtime.links.plane_limits import data_limits
from fdn.runtime.loops.loop_sleep import sleep_on
from fdn.scopes.context import Scope, expiry_of, get_callees, get_scope, inherited_meta
from fdn.settings import Settings
from fdn.transports.buffer_ownership import has_borrowed
from fdn.transports.channel import Channel
from fdn.transports.errors import OversizedEnvelope
from fdn.transports.open_run import BODY_HEADER_BYTES, CLOSED_RUN
from fdn.transports.parcel import Body, Parcel
from fdn.transports.transport import Connection
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.values.unfit_arguments import is_unfit

if TYPE_CHECKING:
    from fdn.calls.stats import CallerStats

__all__ = ("Caller",)

# Plain numbers: looking up an enum member costs as much as making an envelope.
_CAST: Final = int(Kind.CAST)
_CALL: Final = int(Kind.CALL)
_FORWARDED_DIVISOR: Final = 8  # above `calls.in_flight_max` divided by this, clients' calls are forwarded as streams
_SMALL_BYTES: Final = 2048  # a body that fits into any batch


class Caller(PendingCalls):
    """The sending side of messaging. All methods run on the data plane's loop.

    Args:
        node: This node's id. Calls to it do not touch the network.

    Attributes:
        allowances: The send limits that services with a full mailbox have set.
        attempts: The open attempts that have a retry left.
        loopback: The loopback path, for this node's calls to itself.
        limited: The nodes with a full service; see `NodeAllowances.by_node`.
        links: The links that calls have used, by node.
        next_id: Returns an id that no open call has.
        returned: The casts that an instance has refused.
        rng: The source of jitter for backoff.
        streams: The streaming calls. `StreamCaller` sets it before any message arrives.
        waiting_calls: The lines of `fdn.calls.readiness.place_in_line`.
        waiting_senders: The messages whose tasks wait for a link, an allowance or capacity.
    """

    __slots__ = (
        "_backlogs",
        "_call_meters",
        "_last_headers",
        "_last_meta",
        "_last_scope",
        "_last_span",
        "_n_calls",
        "_now",
        "_routes",
        "_run",
        "_run_route",
        "_sent",
        "_small_bytes",
        "_timeout_s",
        "limited",
        "may_note",
        "observer",
        "waiting_calls",
    )

    def __init__(
        self,
        node: str,
        links: DataLinks,
        directory: Directory,
        dispatcher: Dispatcher,
        settings: Settings,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
    ) -> None:
        self._connector = Connector(node, links, loop, refuses=settings.data.when_full == "refuse")
        super().__init__(node, self._connector, dispatcher, settings, loop, rng)
        self._data_links = links
        links.service_of = directory.service_of
        self.links = self._links
        self.waiting_senders = links.senders
        self.waiting_calls: dict[object, dict[asyncio.Event, None]] = {}
        self._has_lanes = settings.data.parallelism > 1
        self.allowances = self._connector.allowances
        self.limited = self.allowances.by_node
        self.service_of = directory.service_of
        self.address_of = directory.address_of
        self.may_note = links.may_note
        # `_backlogs` sheds calls early, and is empty unless a node refuses calls.
        self._backlogs = CallBacklogs()
        self._directory = directory
        self.check_ready = directory.check_ready
        self._routes = directory.routes
        self.observer = dispatcher.observer
        self._sole_mailbox = dispatcher.sole_mailbox
        self.recorder = recorder = dispatcher.recorder
        self._call_meters = recorder.tables["call.out"] if recorder.is_on else None
        self._cast_meters = recorder.tables["cast.out"]
        self.cast_with = recorder.timed("cast.out", self._cast_with)
        self._now = recorder.now
        self.rng = rng
        self._timeout_s = settings.calls.timeout_s
        self._default_options = SendOptions(refuse=settings.data.when_full == "refuse")
        self._retries = RetryDecider(Retry(settings.calls.retries), loop.time())
        self._body_bytes_max = settings.data.body_bytes_max
        # A body above `_large_bytes` leaves the hot path of `cast`, and one above `_small_bytes` that of `call`.
        self._large_bytes = min(settings.data.chunk_bytes, self._body_bytes_max)
        self._small_bytes = min(_SMALL_BYTES, self._large_bytes)
        self._chunk_bytes = data_limits(settings).chunk_bytes
        # the largest body that is sent without chunking
        self._unchunked_bytes_max = min(self._large_bytes, self._chunk_bytes)
        self.sends_per_pass_max = settings.data.sends_per_pass_max
        self._yield_at = self.sends_per_pass_max  # the cast count at which the sender yields to the loop
        # `cast` returns this finished future for every cast that needs no wait.
        self._sent = completed_future(None, loop)
        self._run = CLOSED_RUN  # the open run to which the last casts were appended
        self._run_route: Route | None = None  # the route of the casts that may be appended to it
        self._run_counted = 0  # the casts of the open run that `_n_casts` includes
        # Consecutive calls of one scope share one `meta` object, so that their batch carries its trace context once.
        # A revoked `ScopeBlock` overwrites its scope in place, so the span and the headers are compared too.
        self._last_scope: Scope | None = None
        self._last_span: object = None
        self._last_headers: object = None
        self._last_meta: dict[int, Any] | None = None
        self.attempts = OpenAttempts(self.route)
        self.returned = ReturnedCasts(self, links, loop)
        self._n_calls = self._n_casts = self._n_retried = 0

    def cast(self, target: str, payload: Any = None) -> Awaitable[None]:
        """Send a one-way message, at most once. One task's casts to one service arrive in order.

        The cast is sent at once if the link is open and has capacity. Otherwise the `await` waits for the link, or for
        the receiver's credit. Errors are raised by the `await`.

        Raises:
            NotFound: No node offers `target`.
            Unreachable: No node that offers it can be reached.
            BadRequest: The payload cannot be sent.
            DeadlineExceeded: The scope's deadline passed while waiting.
        """
        route = self._routes.get(target)
        if route is None:
            return self._cast_uncached(target, payload)
        body = payload
        if type(payload) is not bytes:
            try:
                body = encode_value(payload, self.may_note)
            except BadRequest as unsendable:
                return self._refuse_cast(target, unsendable)
        scope = get_scope()
        if route is self._run_route and scope is None:
            run = self._run  # the hot path: `OpenRun.add`, inlined
            free_bytes = (
                run.free_bytes - BODY_HEADER_BYTES if body is None else run.free_bytes - len(body) - BODY_HEADER_BYTES
            )
            if free_bytes > 0 and len(run.bodies) < run.messages_max:
                run.free_bytes = free_bytes
                run.bodies.append(body)
                return self._sent
        if type(body) is Parcel and body is not payload and has_borrowed(body):
            # A `Parcel` is a body with attached buffers, and these still belong to the sender.
            return send_borrowed(self.cast, target, body, self._large_bytes)
        if route.marks_casts or (body is not None and len(body) > self._large_bytes):
            if body is not None and len(body) > self._body_bytes_max:
                return self._refuse_cast(target, self._too_large(target, len(body)))
            return self._cast_when_ready(route, route.pick(), body, scope)
        node = route.only or route.next()
        link = self._links.get(node)
        connection = None if link is None else link.connection
        if connection is None or connection.full or (self.limited and self.allowances.limits(node, route.to)):
            return self._cast_when_ready(route, node, body, scope)
        if self._run_route is not None:
            self._leave_run()
        if route.is_pinned:
            self.returned.pin(route.to, node)
        self._n_casts = casts = self._n_casts + 1
        (self._cast_meters.known.get(target) or self._cast_meters[target]).untimed += 1
        if scope is not None:
            # An envelope's fields are kind, to, id, deadline_ms, meta and body. A cast has the id 0.
            connection.send(Envelope(_CAST, route.to, 0, 0, inherited_meta(scope), body), expiry_of(scope))
        else:
            run = connection.send_plain(_CAST, route.to, body)
            # Only a route with one node may keep appending: with several, each cast must be balanced.
            if run.free_bytes and route.only:
                self._run, self._run_route, self._run_counted = run, route, len(run.bodies)
                # The hot path never yields, so end the run before the cast at which the sender must yield.
                run.messages_max = min(run.messages_max, self._run_counted + self._yield_at - casts - 1)
        if casts < self._yield_at:
            return self._sent
        note_callee(target)  # sampled here; `_cast_uncached` records the first cast to each target
        return self._yield_now(route.to)

    async def cast_many(
        self, target: str, payloads: Iterable[Any], cast: Callable[[str, Any], Awaitable[None]]
    ) -> None:
        """Append payloads to the open run of `target`. A payload that cannot be appended is sent through `cast`."""
        run, longest = CLOSED_RUN, None
        # If all payloads are `bytes`, their greatest length lets `run.fill` take many from `rest` at once.
        if type(payloads) in (list, tuple) and {*map(type, payloads := tuple(payloads))} == {bytes}:
            longest = max(map(len, payloads))
        rest = iter(payloads)
        for payload in rest:
            is_open = payload is not None and run.free_bytes and run is self._run
            if is_open and run.add(payload if type(payload) is bytes else encode_value(payload, self.may_note)):
                continue
            await cast(target, payload)
            is_ours = self._run_route is self._routes.get(target) and get_scope() is None
            run = self._run if is_ours else CLOSED_RUN
            if longest is not None:
                run.fill(rest, longest)

    def set_may_overfill(self, may_overfill: Callable[[str], bool]) -> None:
        self._connector.may_overfill = may_overfill

    def _count_run(self) -> None:
        """Add the casts to the counters that the hot path has appended to the open run without counting."""
        if self._run_route is not None and (joined := len(self._run.bodies) - self._run_counted):
            self._n_casts += joined
            self._run_counted += joined
            self._cast_meters[self._run_route.to].untimed += joined

    @property
    def casts(self) -> int:
        self._count_run()
        return self._n_casts

    def _leave_run(self) -> None:
        """Count the casts of the open run, and stop appending to it."""
        self._count_run()
        self._run, self._run_route, self._run_counted = CLOSED_RUN, None, 0

    async def _cast_with(self, target: str, payload: Any, options: SendOptions) -> None:
        """Send a cast with a key, a priority or a name, over one of the lanes to its node.

        Messages of one key go to one instance, as long as the instances of `target` stay the same.

        Raises:
            Overloaded: The receiver has no capacity, and `options.refuse` is set.
            Error: As `cast` raises.
        """
        note_callee(target)
        body = self.checked_body(target, payload)
        if type(body) is Parcel and body is not payload and has_borrowed(body):
            await send_with_options(self._cast_with, target, body, options)
            return
        await self.send_cast(target, body, options)
        self._n_casts += 1
        if self._n_casts >= self._yield_at or self.returned.waiting_bytes:
            await self._yield_now(target.partition("@")[0])

    async def send_cast(self, target: str, body: Any, options: SendOptions) -> None:
        """Send an encoded cast in the current scope. It raises as `cast_with` does."""
        route, scope = self.route(target, options), get_scope()
        if route.is_pinned:
            self.returned.pin(route.to, route.only)
        expires_at = 0.0 if scope is None else expiry_of(scope)
        meta = None if scope is None else inherited_meta(scope)
        envelope = Envelope(_CAST, route.to, 0, 0, options.add_to(meta), body)
        ends_at = send_deadline(self._loop.time(), self._timeout_s)
        # one instance per key keeps the order
        chosen = route.pick() if options.key is None else route.owner_of(options.key)
        chosen, node, connection = await self._connector.reach(route, chosen, (), ends_at, options)
        if route.marks_casts:
            envelope.meta = route.mark(envelope.meta, chosen)
        if connection is None:
            self.loopback.send(envelope, expires_at)
        else:
            _, sender = await self._connector.lane(node, options, body, ends_at, cast=route.to)
            sender.send(envelope, expires_at)

    async def call(
        self,
        target: str,
        payload: Any,
        timeout_s: float | None,
        decoder: "msgspec.msgpack.Decoder[Any]",
        retry: Retry | None,
        options: SendOptions | None = None,
    ) -> Any:
        """Send a call, retry it as allowed, and return its decoded result.

        Args:
            timeout_s: The timeout of all attempts together. None means `calls.timeout_s`. An earlier deadline of the
                current scope wins.
            retry: The retry settings. None means `calls.retries`.
            options: As for `cast_with`.

        Raises:
            DeadlineExceeded: No reply arrived in time. The handler may or may not have run.
            RemoteError: The handler raised. The error shows the remote traceback.
            Error: As the handler raised it, or as `cast` raises.
        """
        # `may_have_begun`: whether an earlier attempt may have run
        observer, node, may_have_begun = self.observer, "", False
        if observer is not None:
            try:
                token = observer.begin("call.out", target, None)
            except Exception:
                token = report_fault(observer)
        call_id, now = 0, self._now
        meters, scope, started = self._call_meters, get_scope(), now()
        try:
            deadline_at = started + (self._timeout_s if timeout_s is None else timeout_s)
            if scope is not None and 0.0 < scope.deadline_at < deadline_at:
                deadline_at = scope.deadline_at
            body = payload
            if not (is_small := type(payload) is bytes and len(payload) <= self._small_bytes):
                if type(payload) is not bytes or len(payload) > self._large_bytes:
                    body = self.checked_body(target, payload)
                is_small = body is None or len(body) <= self._small_bytes
            if deadline_at <= started:
                self._n_late += 1
                raise DeadlineExceeded(f"the deadline had passed before {target} was called", hint="nothing was sent")
            self._n_calls += 1
            if (callees := get_callees()) is not None and target not in callees:
                note_callee(target)
            tried: Sequence[str] = ()
            full: Sequence[str] = ()  # the instances whose nodes have returned the call
            while True:
                route = (self._routes.get(target) if options is None else None) or self.route(target, options)
                if scope is None:
                    meta = None  # a call outside any trace sends no trace context: the callee starts the trace
                elif (
                    scope is self._last_scope
                    and scope.span_id is self._last_span
                    and scope.headers is self._last_headers
                    and options is None
                ):
                    meta = self._last_meta
                else:
                    meta = inherited_meta(scope, True)  # True is `is_call`
                    # Options are added to `meta` in place, and an expiry counts down.
                    if options is None and not (scope.expires_at or scope.inherited_expiry_at):
                        self._last_scope, self._last_meta = scope, meta
                        self._last_span, self._last_headers = scope.span_id, scope.headers
                # `tried` holds the instance of each failed attempt, so its length is the number of failures.
                if tried or options is not None or route.hosts:
                    chosen = route.pick(tried or full, None if options is None else options.key)
                    node = route.node_of(chosen)
                    if route.marks_calls:
                        route.allow_return(meta := route.mark(meta, chosen), full)
                else:
                    node = chosen = route.only or route.next()
                # Only an attempt with a retry left is registered. `OpenAttempts` may abandon it by cancelling this
                # task.
                attempt = self.attempts.begin(node, target, options) if retry and len(tried) < retry.retries else None
                backlog = None
                try:
                    if self._backlogs:
                        backlog = self._backlogs.enter(chosen, route.to, deadline_at - started, started)
                    link, pending = self._links.get(node), self._pending
                    connection = None if link is None else link.connection
                    if self.limited and self.allowances.limits(node, route.to):
                        connection = None  # `reach` waits for an allowance
                    if options is not None:
                        meta = options.add_to(meta)
                        meters = meters if options.is_counted else None
                        if connection is not None and self._needs_lane(connection, body, options):
                            connection = None
                    if (
                        is_small
                        and connection is not None
                        and not connection.full
                        and len(pending) < self._in_flight_max
                        and (bucket := self._buckets.get(floor(deadline_at * TICKS_PER_S))) is not None
                    ):  # the hot path: `_send_call` and `TimingWheel.add`, for a body that is sure to fit
                        call_id = next(self._ids)
                        future: Future[Body] = Future(loop=self._loop)
                        pending[call_id] = node, future, route.to, bucket
                        bucket.add(call_id)
                        connection.send(Envelope(_CALL, route.to, call_id, 0, meta, body), deadline_at)
                    else:
                        sender: Connection | LaneSender | None = connection
                        if connection is None:
                            reach = self._connector.reach_free
                            chosen, node, sender = await reach(route, chosen, tried or full, deadline_at, options)
                            is_exact = options is not None and options.on_reply is not None
                            if route.marks_calls or is_exact:
                                meta = route.mark(meta, chosen, is_exact=is_exact)
                            if attempt is not None:
                                attempt.node = node
                            if options is not None and sender is not None:
                                _, sender = await self._connector.lane(node, options, body, deadline_at, route.to)
                        elif connection.full or (
                            body is not None and len(body) > self._chunk_bytes and connection.bulk_full
                        ):
                            await self._connector.wait_capacity(connection, node, deadline_at, body)
                        call_id, future = self._send_call(route.to, node, sender, meta, body, deadline_at)
                    if route.watch is not None:
                        route.watch(chosen, future)
                    try:
                        reply = await future
                    except asyncio.CancelledError, GeneratorExit:
                        self._on_abandoned(call_id)
                        raise
                    finally:
                        del future  # its error's traceback holds this frame, and only a collection frees a cycle
                    try:
                        result = decoder.decode(reply) if type(reply) is not Parcel else open_parcel(reply, decoder)
                    except DECODE_ERRORS as invalid:
                        raise validation_error(invalid) from invalid
                    if options is not None and options.on_reply is not None:
                        options.on_reply(self.address_of(chosen))
                    break
                except Error as error:
                    self._backlogs.on_error(error, node, chosen, route.to, backlog, deadline_at - started, now())
                    backoff_s: float | None = 0.0
                    if (elsewhere := self.after_refusal(error, target, chosen, options)) is not None:
                        options = elsewhere
                    elif error.facts.get("returned") and error.node == node and len(full) < RETURNS_MAX:
                        full = (*full, chosen)
                    else:
                        tried = (*tried, chosen)
                        if self.is_replaced(error, target, node, tried, options):
                            backoff_s = 0.0
                        elif (backoff_s := self._backoff_after(error, node, tried, retry, deadline_at)) is None:
                            raise
                        may_have_begun = may_have_begun or not error.retryable
                    failure: BaseException = error
                except asyncio.CancelledError as abandoned:
                    failure = abandoned
                    # `end` returns a reason only if the attempt was abandoned. Any other cancellation is the caller's.
                    if attempt is None or not attempt.end():
                        raise
                    tried = (*tried, chosen)
                    # outside the retry budget: the abandoned attempt might have succeeded
                    may_have_begun, backoff_s = True, 0.0
                finally:
                    if backlog is not None:
                        backlog.leave(now() - started)
                    if attempt is not None:
                        attempt.end()
                if meters is not None:
                    meters[target].failed(started, scope, node, failure, call_id)
                    meters[target].retries += 1
                    started, call_id = self._now(), 0
                if observer is not None:  # each attempt is observed separately
                    end(observer, token, node, failure)
                    token, node = begin(observer, "call.out", target), ""
                self._n_retried += 1
                if backoff_s:
                    await self.sleep(backoff_s)
        except BaseException as error:
            # Mark the error: an earlier attempt may have run, even if the last one has not.
            if may_have_begun:
                may_have_run(error)
            if meters is not None:
                meters[target].failed(started, scope, node, error, call_id)
            if observer is not None:
                end(observer, token, node, error)
            raise
        if meters is not None:
            (meters.known.get(target) or meters[target]).done(started, scope, node, call_id)
        if observer is not None:
            try:
                observer.end(token, node, None)
            except Exception:
                report_fault(observer)
        return result

    def _needs_lane(self, connection: Connection, body: Any, options: SendOptions) -> bool:
        """Return whether a call's options decide its lane, its place in the queue, its wait or its exact instance."""
        if self._has_lanes or options.priority or options.latest or options.on_reply is not None:
            return True
        return not connection.has_capacity(0 if body is None else len(body))

    def after_refusal(
        self, error: Error, target: str, instance: str, options: SendOptions | None
    ) -> SendOptions | None:
        """Return the options of a call's next attempt, if an instance has refused its arguments and another remains."""
        if not is_unfit(error, target):
            return None
        options = (options or self._default_options).avoiding(instance)
        try:
            self.route(target, options)
        except Error:
            return None
        return options

    def is_replaced(
        self, error: Error, target: str, node: str, tried: Sequence[str], options: SendOptions | None
    ) -> bool:
        """Return whether the last of `tried` has left `node` before the call began, and another attempt can help."""
        if not (error.facts.get("not_begun") and error.node == node):
            return False
        try:
            route = self.route(target, options)
        except Error:
            return False
        return route.hosts.get(tried[-1], node) != node or any(it not in tried for it in route.instances)

    def _backoff_after(
        self, error: Error, node: str, tried: Sequence[str], retry: Retry | None, deadline_at: float
    ) -> float | None:
        """Return the backoff in seconds before the next attempt, or None to give up."""
        now = self._now()
        backoff_s = self._retries.backoff_before((*tried[:-1], node), error, retry, self._n_calls, now, self.rng)
        return None if backoff_s is None or now + backoff_s + retry_needs_s(error) >= deadline_at else backoff_s

    async def open_path(
        self,
        target: str,
        deadline_at: float,
        tried: Sequence[str] = (),
        options: SendOptions | None = None,
        first: str = "",
    ) -> CallPath:
        """Choose an instance of `target`, and return an open path to it with capacity for one message.

        Args:
            tried: The instances to choose only if there is no other.
            options: As for `cast_with`.
            first: The instance or node that load balancing has already chosen. Choosing again would always skip it.

        Raises:
            Error: As `cast` raises.
        """
        note_callee(target)
        route = self.route(target, options)
        key = None if options is None else options.key
        if tried or first not in route.instances:
            first = route.instance_on(first, key) if first in route.nodes and not tried else route.pick(tried, key)
        chosen, node, connection = await self._connector.reach_free(route, first, tried, deadline_at, options)
        if connection is None:
            return CallPath(route, chosen, None, self.loopback.send, lambda: DirectOutlet(self.loopback.send))
        if options is not None:
            lane, sender = await self._connector.lane(node, options, None, deadline_at, route.to)
            return CallPath(route, chosen, lane, sender.send, lambda: LinkOutlet(lane))
        if connection.full:
            await self._connector.wait_capacity(connection, node, deadline_at)
        link = self._links[node]
        return CallPath(route, chosen, link, connection.send, lambda: LinkOutlet(link))

    def route(self, target: str, options: SendOptions | None) -> Route:
        """Return the route to the instances of `target` that satisfy `options.match`, without its refusers.

        Raises:
            NotFound: No node offers it, or none that matches.
        """
        if options is None:
            return self._directory.route(target)
        match = options.match
        route = self._directory.route_matching(target, match) if match else self._directory.route(target)
        route = (route.for_imported or route) if options.clusters else route
        return route.without(options.refused_by) if options.refused_by else route

    def fast_route(self, target: str, body: Body) -> Route | None:
        """Return the route on which a client's message can be forwarded without a task, or None if it needs a task."""
        route = self._routes.get(target)
        if route is None or self.observer is not None or type(body) is Parcel or len(body) > self._unchunked_bytes_max:
            return None
        return None if route.is_actor and self._backlogs else route  # `call` refuses early under overload

    def forward_casts(self, route: Route, bodies: Sequence[Body], scope: Scope | None) -> bool:
        """Send a client's casts at once. Return False, and send none, unless every node of the route has capacity."""
        if self.returned.waiting_bytes and self.returned.is_backlogged(route.to):
            return False
        if route.is_pinned:
            self.returned.pin(route.to, route.only)
        connections: dict[str, Connection] = {}
        for node in route.nodes:
            if self.limited and self.allowances.limits(node, route.to):
                return False
            if node != self._node:
                link = self._links.get(node)
                if link is None or link.connection is None or link.connection.full:
                    return False
                connections[node] = link.connection
        self._leave_run()  # otherwise `_count_run` would count these casts again
        to, expires_at = route.to, 0.0 if scope is None else expiry_of(scope)
        began = self._now()
        forwarded = 0
        # A run has no trace and no expiry. If a client of this node serves it, it goes on as a run.
        is_run = len(bodies) > 1 and route.only == self._node and not route.marks_casts
        if is_run and (workers := self._sole_mailbox(to)) is not None:
            forwarded = workers.forward_run(to, self._node, bodies, None if scope is None else scope.headers)
        rest, longest = iter(bodies[forwarded:]), max(map(len, bodies))
        for body in rest:
            chosen = route.pick() if route.marks_casts else ""
            connection = connections.get(route.node_of(chosen) if chosen else route.only or route.next())
            if connection is not None and scope is None and not chosen:
                run = connection.send_plain(_CAST, to, body)
                if route.only and len(bodies) > 1:
                    run.fill(rest, longest)
            else:
                meta = None if scope is None else inherited_meta(scope)
                meta = route.mark(meta, chosen) if chosen else meta
                (connection or self.loopback).send(Envelope(_CAST, to, 0, 0, meta, body), expires_at)
        self._n_casts += len(bodies)
        if scope is not None and scope.trace_id and connection is None:  # a local cast has a span; runs have no trace
            self._cast_meters[to].done(began, scope, self._node)
        else:
            self._cast_meters[to].untimed += len(bodies)
        return True

    def on_forward_failed(self, error: Error, node: str, target: str, timeout_s: float) -> None:
        """Update the load shedding from the error of a forwarded call, which has not gone through `call`."""
        if (route := self._routes.get(target)) is not None and route.is_actor:
            self._backlogs.on_error(error, node, node, route.to, None, timeout_s, self._now())

    def may_forward_as_call(self, target: str) -> bool:
        """Return whether `call` forwards a client's call, to refuse it early under overload. It then cannot move.

        The target must be an actor's method, which never streams its reply. Most of `calls.in_flight_max` must also
        stay free for this node's own calls.
        """
        route = self._routes.get(target) if self._backlogs else None
        return route is not None and route.is_actor and len(self._pending) < self._in_flight_max // _FORWARDED_DIVISOR

    def deduplicating_services(self, node: str) -> set[str]:
        """Return the services of a node that deduplicate calls. Their callers retry lost calls."""
        return self._directory.services_with(node, "actor")

    def checked_body(self, target: str, payload: Any) -> Any:
        """Return the encoded payload.

        Raises:
            BadRequest: The payload cannot be encoded, or is too large.
        """
        body = encode(payload) if target.startswith("fdn.") else encode_value(payload, self.may_note)
        if body is not None and len(body) > self._body_bytes_max:
            raise self._too_large(target, len(body))
        return body

    async def ping(self, node: str, channel: Channel, timeout_s: float) -> None:
        """Return when `node` has replied to a ping on this channel.

        Raises:
            Unreachable: There is no route to the node.
            DeadlineExceeded: No reply arrived in time.
        """
        deadline_at = self._loop.time() + timeout_s
        connection: Connection | None = None
        if node != self._node:
            try:
                async with asyncio.timeout_at(deadline_at):
                    connection = await self._data_links.link(node, channel).wait_open()
            except TimeoutError:
                raise DeadlineExceeded(f"the {channel} link to node {node} did not open in time") from None
        await self.ping_over(node, connection, deadline_at - self._loop.time())

    async def ping_over(self, node: str, connection: Connection | None, timeout_s: float) -> None:
        """Act as `ping` on one open connection. None stands for this node."""
        call_id, future = self._send_call(PING, node, connection, None, None, self._loop.time() + timeout_s)
        try:
            await future
        except asyncio.CancelledError, GeneratorExit:
            self._on_abandoned(call_id)
            raise

    def stats(self) -> "CallerStats":
        from fdn.calls.stats import CallerStats

        return CallerStats(
            calls=self._n_calls,
            casts=self.casts,
            in_flight=len(self._pending),
            deadline_exceeded=self._n_late,
            cancelled=self._n_cancelled,
            retried=self._n_retried,
            stray_answers=self._n_stray,
            streams=self.streams.count,
            overruns=self.streams.overruns,
        )

    # -- casts that have to wait

    async def _cast_uncached(self, target: str, payload: Any) -> None:
        """Send a cast whose target has no cached route."""
        note_callee(target)
        try:
            route, body = self._directory.route(target), self.checked_body(target, payload)
        except Error as error:
            # This always raises.
            await self._refuse_cast(target, error)
        await self._cast_when_ready(route, route.pick(), body, get_scope())

    async def _refuse_cast(self, target: str, error: Error) -> None:
        self._cast_meters[target].failed(self._now(), get_scope(), "", error)
        raise error

    async def _cast_when_ready(self, route: Route, chosen: str, body: Any, scope: Scope | None) -> None:
        """Send a cast that may have to wait for a link, an allowance or capacity, or that goes to this node."""
        envelope = Envelope(_CAST, route.to, 0, 0, None if scope is None else inherited_meta(scope), body)
        expires_at = 0.0 if scope is None else expiry_of(scope)
        link = self._links.get(node := route.node_of(chosen))
        connection = None if link is None else link.connection
        meter, began = self._cast_meters.known.get(route.to) or self._cast_meters[route.to], self._now()
        wait_until = send_deadline(began, self._timeout_s)
        self._n_casts += 1
        if route.is_pinned:
            self.returned.pin(route.to, node)
        try:
            if connection is None or (self.limited and self.allowances.limits(node, route.to)):
                chosen, node, connection = await self._connector.reach(route, chosen, (), wait_until)
            if route.marks_casts:
                envelope.meta = route.mark(envelope.meta, chosen)
            if connection is None:
                self.loopback.send(envelope, expires_at)
            else:
                if connection.full or connection.bulk_full:
                    await self._connector.wait_capacity(connection, node, wait_until, body, route.to)
                try:
                    connection.send(envelope, expires_at)
                except OversizedEnvelope as error:
                    raise does_not_fit_frame(error, node) from error
        except BaseException as error:
            meter.failed(began, scope, node, error)
            raise
        meter.done(began, scope, node)
        if self._n_casts >= self._yield_at or self.returned.waiting_bytes:
            await self._yield_now(route.to)

    async def _yield_now(self, target: str) -> None:
        self._yield_at = self._n_casts + self.sends_per_pass_max
        await yield_to_loop()
        await self.returned.wait_capacity(target)

    async def sleep(self, seconds: float) -> None:
        await sleep_on(self._loop, seconds)

    def _too_large(self, target: str, size: int) -> BadRequest:
        return BadRequest(
            f"body of {size} bytes for {target!r} exceeds data.body_bytes_max={self._body_bytes_max}",
            hint="send less at once, or raise data.body_bytes_max on every node",
        )
