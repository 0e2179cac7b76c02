"""`fdn.Client`, the asyncio driver of the thin client.

It registers the sockets' descriptors with the running loop, and runs the generators of `ClientOperations` as
coroutines. It imports `asyncio` only when a client is used, so that importing this module does not slow a script.

Sends are batched by loop iteration. The first message after an idle period is sent at once, for latency. Further
messages of the same iteration share frames, for throughput.

A *pump* is one round of socket I/O that reads and sends; a *push* only sends. A *job* is one incoming call or cast for
a handler of this client.
"""

from __future__ import annotations  # evaluating annotations would slow the start of a script

import contextlib
import functools
import os
import threading
import weakref
from collections.abc import (
    AsyncIterable,
    Callable,
    Coroutine,
    Iterable,
    Mapping,
)
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final, TypeVar

from fdn.client.awaitables import end_task, load_asyncio, start_task
from fdn.client.call_retries import retries_in
from fdn.client.client_operations import Steps
from fdn.client.client_serving import ClientServingMethods
from fdn.client.client_sockets import ClientSockets
from fdn.client.codec import Meta
from fdn.client.connection import Phase
from fdn.client.decoded import UNTYPED, Decoded
from fdn.client.driver import LOOP_CLIENT, decode_as, decode_reply_as
from fdn.client.pending import Pending
from fdn.client.scopes import meta_of, within_deadline
from fdn.client.unclosed_clients import LoopEndDrain, close_at_exit, close_dropped, open_clients
from fdn.client.wait_timeouts import WaitTimeouts, delay_s
from fdn.errors import Error
from fdn.parts import resolve
from fdn.scopes.child_exit import run_at_child_exit
from fdn.scopes.interruptions import start_daemon
from fdn.values.argument_notes import payload_of
from fdn.values.durations import Duration
from fdn.values.replies import Reply

if TYPE_CHECKING:
    import asyncio

    from typing_extensions import TypeForm

    from fdn.calls.retry import Retry
    from fdn.client.bodies import Body
    from fdn.client.client_lock import Acquisition, ClientClaim
    from fdn.client.direct import ClientAccess
    from fdn.client.job_tasks import JobTasks
    from fdn.declarations import AppContents
    from fdn.messages.published import Published
    from fdn.settings.policy import Policy
    from fdn.verbs.options import WhenFull

__all__ = ("Client",)

T = TypeVar("T")
_BURST_MESSAGES: Final = 8  # this many messages in one read are a burst, and the sends that they cause are batched
_REQUEST_BATCH: Final = 128  # messages per early frame; a smaller frame costs both ends more than its head start gains
# The counterpart of `_REQUEST_BATCH` for casts and events that get no reply.
_ONE_WAY_BATCH: Final = 320
# messages of one loop iteration that are sent early; further ones fill the send queue, so that their sender waits and
# the loop runs
_EARLY_MAX: Final = 1024
# A burst reads the clock for each of its first messages, and then once for each this many.
_CLOCK_EVERY: Final = 32
_COMPUTING_S: Final = 0.005  # between two such readings; a slower sender computes, and may not yield for long
# A computing sender never fills the send queue. It yields to the loop after this many messages, and for this long.
_COMPUTED_MAX: Final = 2 * _EARLY_MAX
_YIELD_S: Final = 0.001


class Client(ClientServingMethods):
    """An asyncio client of a cluster. It is not a member, and binds no port.

    ```python
    async with fdn.Client("tcp://127.0.0.1:7400") as client:
        assert await client.call("math.add", [2, 3]) == 5
    ```

    The client connects to one node. After losing that node, it reconnects to a seed or another member. Calls in flight
    then fail with `Unreachable`, unless they have `retry=`. New calls wait for the connection within their timeout. The
    client restores its subscriptions and services. The next event has `missed == -1`, because events may be missing.

    Use a client on one event loop only.

    Args:
        *seeds: Base addresses of nodes, `tcp://HOST:PORT`, tried in order. One text may list several, with commas. The
            default is `FDN_JOIN`.
        name: The name by which operators see this client, and callers address it: `service@NAME`. It has 1 to 64
            letters, digits, dots, hyphens and underscores, and need not be unique. The default shows the process id.
        app: An app whose services, subscriptions, tasks, lifespans and interceptors the client runs, from `connect` to
            `close`. A declaration that needs a member raises `ConfigError`.
        cluster: The cluster's name. `FDN_CLUSTER` replaces the default.
        timeout: The time limit of the handshake, and the default time limit of every method.
        reconnect: Reconnect after losing the node. If false, pending work fails at once, and the next call dials the
            seeds.
        key_file: The client's secret key from `fdn keys issue`. The file `authorized` beside it lists the trusted
            nodes. `FDN_KEY_FILE` replaces the default; an empty path means no key.
        strict: As the node's setting. A client has no warning to refuse.
        warnings_off: As the node's setting. A client has no warning to turn off.
        direct: Call the only member that serves a name directly, where it is reachable. That saves a hop. See
            docs/explanation/time.md.

    Attributes:
        id: This client's id.
        cluster: The cluster's name.
        key_file: The path of the secret key, or empty.
    """

    _STREAM = "fdn.client.streams:ClientStream"
    _SUBSCRIPTION = "fdn.client.streams:ClientSubscription"
    _BLOCKS = False

    @staticmethod
    def _sender_id() -> object:
        try:
            return load_asyncio().current_task()
        except RuntimeError:  # the program exits, and its loop has ended
            return None

    def _set_up(self) -> None:
        self._direct = self._direct_calls(Client)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._timeouts: WaitTimeouts  # created when the client is bound to a loop
        self._loop_end = LoopEndDrain(self._reference)
        self._jobs: JobTasks | None = None
        self._background: set[asyncio.Task[None]] = set()
        self._is_pumping = False
        self._checked_on = 0  # the thread that has passed `_bind` in this loop iteration, or 0
        self._queued = 0  # the messages queued after the first one in this loop iteration
        self._is_read_scheduled = False  # whether `_resume_reading` is scheduled
        self._closing = False
        self._timer: asyncio.TimerHandle | None = None
        # The core's deadline for which `_timer` is armed, or None.
        self._timer_at: float | None = None
        self._burst_read_at = 0.0  # the last reading of the clock in this loop iteration's burst
        self._computed = 0  # the messages of this loop iteration's earlier bursts
        # Set while `_flush_batch` is scheduled. New messages then join the batch.
        self._flush_handle: asyncio.Handle | None = None
        self._without_loop = threading.Lock()  # held by the thread that closes the client without its loop
        self._executors = weakref.WeakSet()
        if self._app is not None:
            self._adopt_app(self._app)
        call = self._reference.call
        self._sockets = ClientSockets(
            self._core,
            self._clock,
            watch=functools.partial(call, Client._watch),
            unwatch=functools.partial(call, Client._unwatch),
            start_jobs=functools.partial(call, Client._start_jobs),
            cancel_job=functools.partial(call, Client._cancel_job),
            keys=self._keys,
        )

    def _adopt_app(self, app: AppContents) -> None:
        from fdn.client.app_run import accept_app
        from fdn.client.intercepted import InterceptedSends, dispatch_through
        from fdn.messages.interceptors import sees_messages

        accept_app(self, app)
        self._interceptors = tuple(app.interceptors)
        if chain := [*filter(sees_messages, self._interceptors)]:
            self._dispatch = dispatch_through(chain)
            InterceptedSends(self, chain)

    @functools.cached_property
    def _blocking_form(self) -> Any:
        return resolve(LOOP_CLIENT)._wrap(self)

    def _on_fork(self) -> None:
        self._checked_on = 0
        super()._on_fork()

    def _on_dropped(self) -> None:
        # A node in memory has ended with the loop.
        if self._in_memory or self._core.connection.phase is Phase.IDLE:
            self._sockets.close()
        elif self._loop is not None:
            open_clients.add(self)
            self._update_pin()
            with contextlib.suppress(RuntimeError):  # no thread can start, so the exit closes the client
                start_daemon("fdn-client-close", functools.partial(close_dropped, self, self._loop))

    async def __aenter__(self) -> Client:
        await self.connect()
        return self

    async def __aexit__(self, kind: object = None, error: object = None, traceback: object = None) -> None:
        if error is not None:
            from fdn.receiving.cursor import fail_left  # imported late, so that a script starts quickly

            fail_left(error)
        await self.close()

    async def connect(self, *, wait: Duration = 0.0) -> None:
        """Connect to the first seed that answers, and start the app. Without an app, every method connects on demand.

        Args:
            wait: How long to dial again while no seed answers, for a node that has not started yet. `math.inf` sets no
                limit. Each round of attempts has the client's timeout.

        Raises:
            Unreachable: No seed answered. The error gives the reason for each seed.
            ConfigError: A seed belongs to another cluster, or an address is invalid.
            VersionMismatch: The node is too old for this client, or shares no protocol version with it.
        """
        if self._app is None or self._is_app_running:
            await self._run_steps(self._operations.connect(wait))
            return
        from fdn.client.app_run import AppRun

        self._check_process()
        self._app_run = run = AppRun(self, self._app)
        self._is_app_running = True
        try:
            await run.start(lambda: self._run_steps(self._operations.connect(wait)))
        except BaseException:
            await self.close()
            self._is_app_running = False
            raise

    async def close(self) -> None:
        """Drain the handlers, wait until the node has all messages, and disconnect. Repeated calls are harmless.

        The handlers get 10 s, and are then cancelled. The app's lifespans get 5 s. The wait for the node lasts while it
        makes progress, and for at most the client's timeout without any. The client logs the number of messages that
        remain. A later request reconnects.

        A handler's call only waits for the node, and the close goes on in the background.
        """
        if self._loop is None or self._pid != os.getpid():
            return
        if self._is_in_handler():
            await self._close_after_handler()
            return
        self._loop_end._stopping = load_asyncio().current_task()
        try:
            has_replied = await self._drain_app()
            while self._durable_subscriptions:
                await self._durable_subscriptions.pop()._abort()
            await self._run_steps(self._stops.confirm_goodbye(is_node_silent=not has_replied))
        finally:  # also when `close` is cancelled
            try:
                await self._shut_down()
            finally:
                if self._direct is not None:
                    await self._direct.close()

    async def aclose(self) -> None:
        """Alias of `close`, for `contextlib.aclosing`."""
        await self.close()

    async def _drain_app(self) -> bool:
        """Drain the handlers, and then exit the lifespans. Return False if the node is silent."""
        if (run := self._app_run) is None:
            return await self._drain_handlers()
        try:
            await run.abort_start()
            return await self._drain_handlers()
        finally:
            await run.leave()

    async def _shut_down(self) -> None:
        """Fail all pending work, send BYE, cancel the handlers, and release the sockets."""
        tasks = self._jobs.tasks() if self._jobs else []
        self._loop_end.unregister()
        self._operations.closed = True
        self._core.close()
        self._closing = True  # keeps `_pump` from releasing the context; the loop below waits for the last sends
        self._pump_all()
        self._closing = False
        for task in tasks:
            task.cancel()
        await self._cancel_event_handlers()  # of a close that was cancelled during its drain
        import asyncio

        await asyncio.gather(*tasks, return_exceptions=True)
        self._core.notices.flush()  # also the casts whose handlers were just cancelled
        self._closing = True
        self._push()
        self._closing = False
        while (context := self._sockets.release()) is not None:  # a call in flight may have dialled again
            await _terminate(self._loop or asyncio.get_running_loop(), context)
        for executor in self._executors:
            executor.end_threads()
        self._is_app_running = False
        open_clients.discard(self)
        self._reference.pinned = None
        self._timeouts.stop()
        self._checked_on = 0
        self._is_read_scheduled = False
        self._loop = None

    # -- public methods

    async def call(
        self,
        target: str,
        payload: Any = ...,
        *,
        items: Iterable[Any] | AsyncIterable[Any] | None = None,
        timeout: Duration | None = None,
        headers: Mapping[str, str] | None = None,
        retry: Retry | int | None = None,
        wait: bool | Duration = False,
        channel: str = "data",
        key: str | bytes | None = None,
        priority: int | None = None,
        when_full: WhenFull | None = None,
        match: str | None = None,
        policy: Policy | None = None,
        returns: TypeForm[Decoded] = UNTYPED,
    ) -> Decoded:
        """Call a service anywhere in the cluster, and return the result.

        Args:
            target: `service.method`, or the name of a function service. Append `@NAME` to pick a node or client.
            payload: The handler's argument: plain values, a dataclass, a `msgspec.Struct` or a pydantic model.
            items: A request stream for the handler. A call with `items` is never retried, and uses the channel `data`.
            timeout: The time limit for all attempts together. None uses the client's timeout.
            headers: Baggage for the handler and for every message that the handler sends.
            retry: Retries after transient errors, including a lost node. The handler may then run more than once.
            wait: Wait while no healthy instance serves `target`. True waits within `timeout`. A duration waits that
                long before `timeout` begins. An earlier `fdn.deadline` wins. Waiting uses up no retry.
            channel: `data` for services. `coordination` sends an `fdn.*` request to the connected node, which answers
                even while its user code is stuck.
            key: A partition key. Messages with one key reach one instance in order, while the set of instances is
                stable.
            priority: -4 to 4. Higher priorities leave the connected node first. The client itself sends in order.
            when_full: `wait` or `refuse` when the send queue or the receiver is full. None waits.
            match: Selects instances, such as `gpu & version>=1.2 & zone=eu`. `fdn.Registry.find` describes the syntax.
            policy: Overrides the fields that it states of the service's policy at the connected node, which applies it.
            returns: The type of the result. None returns plain values. `fdn.Reply[T]` also tells the instance.

        Raises:
            Error: The handler or the cluster reported an error.
            NotFound: No node offers `target`, or `wait` has ended without a healthy instance.
            DeadlineExceeded: No reply came in time. The handler is cancelled.
            Unreachable: The connection was lost. `facts["maybe_carried_out"]` is true if the call had been sent.
        """
        wants_instance = returns is not None and getattr(returns, "__origin__", returns) is Reply
        decode: Callable[[Body], Decoded] = decode_reply_as(returns) if wants_instance else decode_as(returns)
        if when_full is not None:
            self._check_room(channel, target, when_full)
        if payload is None or payload is ...:
            payload = payload_of(target, payload)
        send_options = meta_of(self, key, priority, match, None, policy)
        if channel == "data":
            if wants_instance:
                send_options = {**(send_options or {}), Meta.INSTANCE: True}
            timeout = within_deadline(target, timeout, self._operations.timeout_s)
            if (
                (direct := self._direct)
                and items is None
                and key is None
                and not (retry or priority or match or policy or wants_instance or wait is not False)
            ):
                result = await direct.call(target, payload, timeout, headers, send_options)
                return decode(result)
        if wait is not False:
            waiting = self._call_waiting(target, payload, items, timeout, headers, retry, wait, channel, send_options)
            return decode(await waiting)
        if items is None:
            if self._checked_on != get_ident():
                self._bind()
            if retry is not None:
                send_options[Meta.RETRIES] = retries_in(retry)
            begun = self._operations.begin_call(target, payload, timeout, headers, channel, send_options)
            # The fast path. After a failure, the general operation takes over the attempt `begun`, and raises or
            # retries.
            if begun is not None and await self._wait_for_success(begun):
                return decode(begun.result())
            result = await self._run_steps(
                self._operations.call_encoded(
                    target,
                    payload,
                    timeout=timeout,
                    headers=headers,
                    retry=retry,
                    channel=channel,
                    send_options=send_options,
                    begun=begun,
                )
            )
            return decode(result)
        opening = self._open_streaming_call(target, payload, timeout, headers, retry, channel, send_options)
        return decode(await self._call_with_items(opening, items))

    async def _call_with_items(self, opening: Steps[Pending], items: Iterable[Any] | AsyncIterable[Any]) -> Body:
        pending = await self._run_steps(opening)
        feeding = self._feed(pending, items)
        try:
            return await self._run_steps(self._operations.wait_for_reply(pending))
        finally:
            await end_task(feeding)
            self._forget(pending)

    async def cast(
        self,
        target: str,
        payload: Any = ...,
        *,
        headers: Mapping[str, str] | None = None,
        key: str | bytes | None = None,
        priority: int | None = None,
        when_full: WhenFull | None = None,
        match: str | None = None,
        delivery: str | None = None,
        confirm: bool = False,
        latest: str | None = None,
        copy: bool = True,
    ) -> None:
        """Send a one-way message, in order. The default delivery is at most once.

        `call` describes the arguments, and `publish` describes `delivery`, `confirm` and `latest`. If no instance
        offers `target`, a cast with `delivery` raises `NotFound`. Otherwise the next `flush` raises it.
        `copy` has no effect here or in `publish`, because a client always copies its payload.
        """
        if when_full is not None:
            self._check_room("data", target, when_full)
        if payload is None or payload is ...:
            payload = payload_of(target, payload)
        send_options = meta_of(self, key, priority, match, latest)
        if delivery is not None or confirm:
            await self._run_steps(
                self._publishing.cast_acknowledged(target, payload, headers, send_options, delivery, confirm)
            )
            return
        if self._checked_on != get_ident():
            self._bind()
        if not self._operations.try_cast(target, payload, headers, send_options):
            await self._run_steps(self._operations.cast(target, payload, headers, send_options))
        elif self._send_soon(_ONE_WAY_BATCH):
            await load_asyncio().sleep(_YIELD_S)

    async def publish(
        self,
        subject: str,
        payload: Any = ...,
        *,
        headers: Mapping[str, str] | None = None,
        key: str | bytes | None = None,
        priority: int | None = None,
        when_full: WhenFull | None = None,
        delivery: str | None = None,
        confirm: bool = False,
        id: str | None = None,
        durable: bool = False,
        latest: str | None = None,
        copy: bool = True,
    ) -> Published | None:
        """Publish an event to all subscribers of `subject`, in order. The default delivery is at most once.

        With `delivery="at_least_once"` or `"effectively_once"`, the call waits until a node has accepted the event.
        The client keeps the event until that node has delivered it, and repeats it at the next node after a loss.
        `confirm=True` waits until every receiver has queued the event. See docs/explanation/delivery.md.

        If a durable stream has the subject, the call waits until a majority of its copies has the event on disk.
        `id` stores the event once within the stream's `dedup_window`. `id` and `durable=True` demand a stream, and
        the call then returns an `fdn.Published`, whose `duplicate` says whether the stream has dropped the event.

        `latest` is a conflation name. In every queue on its way, the event replaces a waiting event with this name and
        subject. See docs/how-to/publish-and-subscribe.md.

        Raises:
            BadRequest: An argument is invalid, or the payload cannot be encoded, or `App.publishes` refuses it.
            DeadlineExceeded: No node accepted the event in time.
            NotFound: No stream stores the subject, although the call demands one or the client has known one.
            Overloaded: With `delivery`, the node's resend buffer is full.
        """
        if when_full is not None:
            self._check_room("events", subject, when_full)
        if payload is None or payload is ...:
            payload = payload_of(subject, payload)
        if self._check_event is not None:
            self._check_event(subject, payload)
        send_options = meta_of(self, key, priority, None, latest)
        if delivery is not None or id is not None or durable or confirm:
            return await self._run_steps(
                self._publishing.publish_acknowledged(
                    subject, payload, headers, send_options, delivery, id, durable, confirm
                )
            )
        if self._checked_on != get_ident():
            self._bind()
        # Three paths: the fast one for a plain event, the general one, and the fast one for a durable stream.
        if self._publishing.try_publish(subject, payload, headers, send_options):
            if self._send_soon(_ONE_WAY_BATCH):
                await load_asyncio().sleep(_YIELD_S)
        elif (
            headers
            # 0 means that the client knows of no durable stream.
            or not self._core.stream_changes
            or (pending := self._publishing.begin_storing(subject, payload, send_options)) is None
        ):
            await self._run_steps(self._publishing.publish(subject, payload, headers, send_options))
        elif not await self._wait_for_success(pending):
            await self._run_steps(self._publishing.finish_storing(pending, send_options))
        return None

    # -- the driver

    def _subscribe_durably(self, pattern: str, handler: Any, **options: Any) -> Any:
        from fdn.services.streams.consumers.clients import subscribe_durably

        if handler is not None:
            self._loop_end.register(self._bind())
        return subscribe_durably(self, pattern, handler, **options)

    def _note_handler(self, place: str, handler: Any, owner: Any, is_open: Callable[[Any], bool]) -> None:
        super()._note_handler(place, handler, owner, is_open)
        if handler is not None:
            self._loop_end.register(self._bind())

    def _wrap_claim(self, acquisition: Acquisition, timeout: Duration | None) -> ClientClaim:
        from fdn.client.client_lock import ClientClaim

        return ClientClaim(acquisition, timeout)

    def _direct_access(self) -> ClientAccess:
        """Give direct calls the fast path of `call`."""

        def begin_call(*arguments: Any) -> Pending | None:
            if self._checked_on != get_ident():
                self._bind()
            return self._operations.begin_call(*arguments)

        return super()._direct_access()._replace(begin_call=begin_call, wait_for_success=self._wait_for_success)

    def _in_background(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        task = start_task(work(), self._bind(), name="fdn-client")
        self._background.add(task)
        task.add_done_callback(self._background.discard)

    async def _run_steps(self, steps: Steps[T], *, ends_quietly: bool = False) -> T:
        """Run an operation to its end.

        At each `Wait`, send the queued messages, and resume when the signal fires or the time is up. With
        `ends_quietly`, an operation that succeeds has queued nothing since its last wait.
        """
        if self._checked_on != get_ident():
            self._bind()
        loop, timeouts = self._loop, self._timeouts
        assert loop is not None
        may_have_queued = True
        try:
            while True:
                signal, until = next(steps)
                woken = loop.create_future()
                wake = functools.partial(_wake, woken)
                timeouts.add(wake, until)
                signal.add(wake)  # before sending, because a send may fire the signal
                try:
                    self._pump_soon()
                    await woken
                finally:
                    signal.discard(wake)
                    timeouts.discard(wake)
        except StopIteration as done:
            may_have_queued = not ends_quietly
            result: T = done.value
            return result
        finally:
            steps.close()
            if may_have_queued:
                self._pump_soon()

    _await_steps = _run_steps

    async def _wait_for_success(self, pending: Pending) -> bool:
        """Wait for a queued request, and return whether it has succeeded. This is the fast path without a generator.

        After an error or the deadline, return False. The caller must then finish the request with an operation of
        `ClientOperations`.
        """
        woken, timeouts = load_asyncio().Future(loop=self._loop), self._timeouts
        wake = pending.on_over = functools.partial(_wake, woken)
        timeouts.add(wake, pending.deadline_at)
        try:
            self._send_soon(_REQUEST_BATCH)
            await woken
        except BaseException:
            self._forget(pending)
            raise
        finally:
            timeouts.discard(wake)
        if not pending.over or pending.error is not None:
            return False
        pending.outgoing = None  # breaks a reference cycle, as in `Core.forget`
        return True

    def _run_now(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function of the core that needs no waiting, and then send the messages that it has queued."""
        try:
            return function(*arguments)
        finally:
            self._pump_soon()

    def _bind(self) -> asyncio.AbstractEventLoop:
        """Bind the client to the running loop, and raise after a fork or on another loop.

        The checks take system calls, so `_checked_on` caches their result for this loop iteration.
        """
        self._check_process()
        loop: asyncio.AbstractEventLoop = load_asyncio().get_running_loop()
        if loop is not self._loop:
            if self._loop is not None:
                raise Error("this client belongs to another event loop", hint="make one for each loop")
            if self._app is not None and self._app_run is None:
                raise Error("this client has an app, and has not started", hint="connect it first, or use `async with`")
            with self._without_loop:
                self._loop, self._timeouts = loop, WaitTimeouts(loop, self._clock)
                for descriptor in self._sockets.descriptors:  # only a dropped client has left its loop with sockets
                    self._watch(descriptor)
            open_clients.add(self)
            run_at_child_exit(close_at_exit, self._pid)
        if self._flush_handle is not None:
            self._checked_on = get_ident()
        return loop

    def _pump_soon(self) -> None:
        """Send the first message after an idle period at once, and later ones in one batch after this iteration."""
        if self._flush_handle is not None:
            # Any value above 0 makes `_flush_batch` send.
            self._queued = self._queued or 1
        elif self._loop is not None and not self._loop.is_closed():
            self._flush_handle = self._loop.call_soon(self._flush_batch)
            self._burst_read_at = self._clock()
            self._push()

    def _send_soon(self, batch_size: int) -> bool:
        """Act as `_pump_soon`, but also send after every `batch_size` messages of a burst.

        The node can then work on the first messages while the sender produces further ones. A sender that computes
        between its messages gains nothing from a batch, so its messages leave at once.

        Returns:
            Whether the sender must yield to the loop.
        """
        if self._flush_handle is None:
            self._pump_soon()
            return False
        self._queued = queued = self._queued + 1
        if queued % _CLOCK_EVERY and queued > _CLOCK_EVERY:
            return False  # each `batch_size` is a multiple of `_CLOCK_EVERY`
        before, self._burst_read_at = self._burst_read_at, self._clock()
        if self._burst_read_at - before > _COMPUTING_S:
            self._computed += queued - 1
            self._queued = 1  # a new burst begins
            self._push()
        elif not queued % batch_size and queued <= _EARLY_MAX:
            self._push()
        return self._computed >= _COMPUTED_MAX

    def _flush_batch(self) -> None:
        """Send the messages that the previous loop iteration has batched."""
        self._flush_handle = None
        self._checked_on = 0
        self._computed = 0
        if self._queued:
            self._queued = 0
            self._push()

    def _push(self) -> None:
        self._pump(self._sockets.push)

    def _pump_all(self) -> None:
        self._pump(self._sockets.pump)

    def _resume_reading(self) -> None:
        """Go on reading the sockets that an earlier pump has left unread."""
        self._is_read_scheduled = False
        # `()`: no descriptor has signalled, so the pump need not check every socket.
        self._pump(self._sockets.pump, ())

    def _pump(self, pump: Callable[..., bool], *arguments: object) -> None:
        """Do one round of socket I/O with `pump`, and arm the timer for the core's next deadline.

        A nested call does nothing.
        """
        if self._is_pumping or self._loop is None:
            return
        self._is_pumping = True
        received = self._core.connection.received
        try:
            # True if a socket is left with unread messages.
            more = pump(*arguments)
        finally:
            self._is_pumping = False
        if self._flush_handle is None and self._core.connection.received - received >= _BURST_MESSAGES:
            # runs after the woken tasks, so their messages share one batch
            self._flush_handle = self._loop.call_soon(self._flush_batch)
            self._burst_read_at = self._clock()
        if more and not self._is_read_scheduled:
            self._is_read_scheduled = True
            self._loop.call_soon(self._resume_reading)
        self._update_pin()
        if self._sockets.is_idle and not self._closing:
            context = self._sockets.release()
            if context is not None:  # no node was reached, or the node is gone for good: release the context
                _terminate(self._loop, context)
        deadline = self._core.next_deadline()
        if deadline != self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer, self._timer_at = None, deadline
            if deadline is not None:
                self._timer = self._loop.call_later(
                    delay_s(deadline, self._clock()), self._reference.call, Client._on_timer
                )

    def _on_timer(self) -> None:
        self._timer_at = None
        self._pump_all()

    def _watch(self, descriptor: int) -> None:
        if self._loop is not None:  # otherwise `fdn.client.unclosed_clients` polls
            self._loop.add_reader(descriptor, self._reference.call, Client._pump, self._sockets.pump, (descriptor,))

    def _unwatch(self, descriptor: int) -> None:
        if self._loop is not None and not self._loop.is_closed():
            self._loop.remove_reader(descriptor)

    def _from_finalizer(self, function: Callable[[T], object], argument: T) -> None:
        """Call a function of the core for a finalizer, which may run on another thread."""
        if self._loop is not None and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._run_now, function, argument)

    # -- request streams

    def _feed(self, pending: Pending, items: Iterable[Any] | AsyncIterable[Any]) -> asyncio.Task[None]:
        from fdn.client.handler_coroutines import feed

        assert self._loop is not None
        return start_task(feed(self, pending, items), self._loop, name="fdn-client-items")


def _wake(woken: asyncio.Future[None]) -> None:
    if not woken.done():
        try:
            woken.set_result(None)
        except RuntimeError:
            pass  # the program exits, and has closed the loop of the waiting task


def _terminate(loop: asyncio.AbstractEventLoop, context: Any) -> asyncio.Future[None]:
    """Terminate a ZeroMQ context on a thread, because `term` blocks until unsent messages have left."""
    from fdn.transports.offload import EXECUTOR

    return loop.run_in_executor(EXECUTOR, context.term)
