"""`fdn.sync.Client`, the blocking form of the thin client. It has no event loop.

An operation runs on the calling thread, and sends at once. The I/O thread reads the sockets, and wakes the waiting
callers. Handlers run on worker threads. `fdn.sync.client_driver` holds the locking.
"""

from __future__ import annotations  # evaluating annotations would slow the start of a script

import contextvars
import functools
import threading
from collections.abc import Callable, Collection, Coroutine, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Never

from fdn.client.client_methods import ClientMethods
from fdn.client.client_operations import END, Steps
from fdn.client.codec import Meta, headers_of
from fdn.client.core import StartJob
from fdn.client.decoded import UNTYPED, Decoded
from fdn.client.driver import LOOP_CLIENT, decode_as, decode_reply_as
from fdn.client.handler_coroutines import Items, feed, send_items, serve_job
from fdn.client.pending import Pending
from fdn.client.scopes import enter, meta_of, within_deadline
from fdn.client.serving import ClientJob, own_service_var
from fdn.errors import ConfigError
from fdn.parts import resolve
from fdn.receiving.cursor import fail_left
from fdn.receiving.on_threads import run_at_once
from fdn.runner.thread_pool import WorkerThreads
from fdn.scopes.interruptions import cannot_wait
from fdn.sync.blocking import add_blocking_forms, at_once, blocking_proxy
from fdn.sync.client_driver import BlockingDriver
from fdn.sync.client_streams import ClientService
from fdn.sync.deferred_sends import POLL_S
from fdn.values.argument_notes import payload_of
from fdn.values.durations import Duration
from fdn.values.monotonic_clock import monotonic
from fdn.values.replies import Reply

if TYPE_CHECKING:
    from typing_extensions import TypeForm

    from fdn.calls.retry import Retry
    from fdn.client.bodies import Body
    from fdn.client.client_lock import Acquisition
    from fdn.face_types import BlockingClientVerbs
    from fdn.messages.published import Published
    from fdn.registry.check import CheckSpec
    from fdn.settings.policy import Policy
    from fdn.sync.blocking_lock import ClientClaim
    from fdn.verbs.options import WhenFull
else:
    BlockingClientVerbs = object

__all__ = ("Client", "ClientService")

_BURST_GAP_S: Final = 0.0002  # messages with a shorter gap between them belong to a burst
_BURST_MESSAGES: Final = 8  # this many messages of a burst are sent singly before batching begins
_BURST_BATCH: Final = 160  # messages in one frame of a burst
_BATCH_LINGER_S: Final = 0.001  # the I/O thread sends an incomplete batch after this time


class Client(BlockingDriver, BlockingClientVerbs):
    """A blocking, thread-safe client of a cluster. It is not a member, and binds no port.

    ```python
    with fdn.sync.Client("tcp://127.0.0.1:7400") as client:
        assert client.call("math.add", [2, 3]) == 5
    ```

    The client connects to one node. After losing that node, it reconnects to a seed or another member. Calls in flight
    then fail with `Unreachable`, unless they have `retry=`. New calls wait for the connection within their timeout. The
    client restores its subscriptions and services. The next event has `missed == -1`, because events may be missing.

    Ctrl-C cancels a waiting call. `publish`, `cast` and `close` also work in a signal handler, a logging handler, a
    finalizer and `atexit`.

    Args:
        *seeds: Base addresses of nodes, `tcp://HOST:PORT`, tried in order. One text may list several, with commas. The
            default is `FDN_JOIN`.
        name: The name by which operators see this client, and callers address it: `service@NAME`. It has 1 to 64
            letters, digits, dots, hyphens and underscores, and need not be unique. The default shows the process id.
        app: An app whose services, subscriptions, tasks, lifespans and interceptors the client runs, from `connect` to
            `close`. A declaration that needs a member raises `ConfigError`. Its handlers run on an event loop on a
            background thread, as on `fdn.sync.Node`.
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

    # The base classes, which the asyncio client shares, read these three to select the blocking forms.
    _BLOCKS = True
    _STREAM = "fdn.sync.client_streams:ClientStream"
    _SUBSCRIPTION = "fdn.sync.client_streams:ClientSubscription"

    if not TYPE_CHECKING:

        @functools.wraps(BlockingDriver.__init__, assigned=())  # for the class's signature
        def __new__(cls, *seeds, app=None, **options):
            return super().__new__(cls if app is None or cls is not Client else resolve(LOOP_CLIENT))

    @property
    def _blocking_form(self) -> Client:
        return self

    def _set_up(self) -> None:
        """Create the blocking client's own state. `fdn.client.driver.Driver.__init__` calls this method last."""
        if self._app is not None:
            raise ConfigError("a subclass of fdn.sync.Client cannot run an app", hint="pass app= to fdn.sync.Client")
        super()._set_up()
        self._direct = self._direct_calls(Client)
        self._burst_length = 0  # the number of consecutive casts and events in the current burst
        self._posted_at = 0.0
        self._threads: dict[ClientJob, int] = {}  # the thread id of each running job

    def __enter__(self) -> Client:
        self.connect()
        return self

    def __exit__(self, kind: object = None, error: object = None, traceback: object = None) -> None:
        fail_left(error)
        self.close()

    def connect(self, *, wait: Duration = 0.0) -> None:
        """Blocking form of `fdn.Client.connect`. Without an app, every other method also connects on demand."""
        self._run_steps(self._operations.connect(wait))

    def close(self) -> None:
        """Blocking form of `fdn.Client.close`: drain the handlers, wait for the node, and disconnect."""
        self._close()

    # -- public methods

    def call(
        self,
        target: str,
        payload: Any = ...,
        *,
        items: Iterable[Any] | None = None,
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
        """Blocking form of `fdn.Client.call`: call a service anywhere in the cluster, and return the result."""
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
                result = run_at_once(lambda: direct.call(target, payload, timeout, headers, send_options))
                return decode(result)
        if wait is not False:
            arguments = target, payload, items, timeout, headers, retry, wait, channel, send_options
            return decode(run_at_once(functools.partial(self._call_waiting, *arguments)))
        if items is None:
            result = self._run_steps(
                self._operations.call_encoded(
                    target,
                    payload,
                    timeout=timeout,
                    headers=headers,
                    retry=retry,
                    channel=channel,
                    send_options=send_options,
                )
            )
            return decode(result)
        opening = self._open_streaming_call(target, payload, timeout, headers, retry, channel, send_options)
        return decode(self._call_with_items(opening, items))

    def _call_with_items(self, opening: Steps[Pending], items: Iterable[Any]) -> Body:
        pending = self._run_steps(opening)
        try:
            run_at_once(lambda: send_items(self, pending, items))
            return self._run_steps(self._operations.wait_for_reply(pending))
        finally:
            self._forget(pending)

    def cast(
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
        """Blocking form of `fdn.Client.cast`: send a one-way message, in order."""
        if when_full is not None:
            self._check_room("data", target, when_full)
        if payload is None or payload is ...:
            payload = payload_of(target, payload)
        send_options = meta_of(self, key, priority, match, latest)
        if delivery is not None or confirm:
            cast = functools.partial(self._publishing.cast_acknowledged, delivery=delivery, confirm=confirm)
            self._send("cast", cast, target, payload, headers, send_options, needs_result=confirm)
        elif not self._post(self._operations.try_cast, target, payload, headers, send_options):
            self._send("cast", self._operations.cast, target, payload, headers, send_options)

    def publish(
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
        """Blocking form of `fdn.Client.publish`: publish an event to all subscribers of `subject`."""
        if when_full is not None:
            self._check_room("events", subject, when_full)
        if payload is None or payload is ...:
            payload = payload_of(subject, payload)
        send_options = meta_of(self, key, priority, None, latest)
        if delivery is not None or id is not None or durable or confirm:
            publish = functools.partial(
                self._publishing.publish_acknowledged, delivery=delivery, id=id, durable=durable, confirm=confirm
            )
            needs_result = id is not None or durable or confirm
            return self._send("event", publish, subject, payload, headers, send_options, needs_result=needs_result)
        if not self._post(self._publishing.try_publish, subject, payload, headers, send_options):
            self._send("event", self._publishing.publish, subject, payload, headers, send_options)
        return None

    def serve(
        self,
        name: str,
        target: Any,
        *,
        version: str = "",
        capabilities: Collection[str] = (),
        concurrency: int | None = None,
        mailbox_max: int | None = None,
        threads: int = 0,
        labels: Mapping[str, str] | None = None,
        weight: int = 1,
        endpoint: str = "",
        checks: Sequence[CheckSpec] = (),
        retries: int | None = None,
        handler_timeout: Duration | None = None,
        **refused: Never,
    ) -> ClientService:
        """Blocking form of `fdn.Client.serve`. Each handler is a function or generator, and runs on a thread.

        `concurrency` and `threads` both limit the threads; the default is 8. Annotate a parameter as `Iterator` for a
        request stream. A run beyond `handler_timeout` fails, and its thread goes on beside the next run.
        """
        from fdn.client.services import make_service

        self._refuse_options("serve", f"the service {name}", refused)
        options: dict[str, Any] = {"version": version, "capabilities": capabilities, "concurrency": concurrency}
        options |= {"mailbox_max": mailbox_max, "threads": threads, "labels": labels, "weight": weight}
        options |= {"endpoint": endpoint, "checks": checks, "retries": retries, "handler_timeout": handler_timeout}
        offer = make_service(self, name, target, **options)
        return ClientService(self, self._run_steps(offer.steps()))

    def work(self, task: Callable[..., Any]) -> ClientService:
        """Blocking form of `fdn.Client.work`. The function runs on a thread, and stops only by `is_cancelled`."""
        return ClientService(self, self._run_steps(self._offer_task(task)))

    @blocking_proxy
    def proxy(
        self,
        protocol: Any,
        name: str,
        *,
        retry: Retry | int | None = None,
        timeout: Duration | None = None,
        balance: str | None = None,
        policy: Policy | None = None,
        match: str | None = None,
    ) -> Any:
        """Blocking form of `fdn.Client.proxy`. `fdn.sync.Node.proxy` describes its types."""
        return self._proxy(protocol, name, retry, timeout, balance, policy, match)

    def _forward(self, name: str, method: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        """Call a method of `ClientMethods` on this client. The generated blocking forms all go through this method."""
        if name == "flush":
            self._check_process()
            self._deferred.wait_all(self)
        return at_once(method(self, *arguments, **options))

    # -- the driver

    def _subscribe_durably(self, pattern: str, handler: Any, **options: Any) -> Any:
        from fdn.services.streams.consumers.blocking import subscribe_client

        if obstacle := self._wait_obstacle():
            raise cannot_wait(obstacle)
        return subscribe_client(self, pattern, handler, **options)

    def _wrap_claim(self, acquisition: Acquisition, timeout: Duration | None) -> ClientClaim:
        from fdn.sync.blocking_lock import ClientClaim

        return ClientClaim(acquisition, timeout)

    def _in_background(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        threading.Thread(target=run_at_once, args=(work,), name="fdn-client", daemon=True).start()

    def _post(self, queue: Callable[..., bool], *arguments: Any) -> bool:
        """Queue a cast or event with the fast path `queue`. Return False if the caller must use the slow path.

        A lone message is sent at once. In a burst, messages wait a moment, so that they share a frame.
        """
        self._check_process()
        lock = self._lock
        if lock._is_owned() or self._log.lines or (self._deferred.queued and self._deferred.has_own()):
            return False
        try:
            if self._in_memory or self._is_past_exit or not (lock.acquire(False) or lock.acquire(True, POLL_S)):
                return False
            if (io_thread := self._io_thread) is None or not queue(*arguments):
                return False
            now = monotonic()
            self._burst_length = self._burst_length + 1 if now - self._posted_at < _BURST_GAP_S else 0
            self._posted_at = now
            if self._burst_length < _BURST_MESSAGES or not self._burst_length % _BURST_BATCH:
                self._push()
                self._posted_at = monotonic()
            elif not io_thread.sends_at:
                io_thread.sends_at = now + _BATCH_LINGER_S
                io_thread.wake()
            return True
        finally:
            try:
                lock.release()
            except RuntimeError:
                pass  # this thread has not got the lock
            if self._closer or self._log.lines:
                self._after_lock()

    def _send(
        self,
        kind: str,
        operation: Callable[..., Steps[Published | None]],
        target: str,
        payload: Any,
        headers: Mapping[str, str] | None,
        send_options: Mapping[int, Any],
        *,
        needs_result: bool = False,
    ) -> Published | None:
        """Send a cast or event on the slow path, which may wait."""
        self._check_process()
        headers = headers and {**headers_of(headers)}

        def send(value: Any) -> Published | None:
            return self._run_steps(operation(target, value, headers, send_options))

        try:
            result: Published | None = self._deferred.send(self, kind, target, payload, send, needs_result=needs_result)
        finally:
            if self._closer and not self._lock._is_owned():
                self._close_if_due()
        if self._is_past_exit and not self._wait_obstacle():
            self._run_steps(self._stops.wait_confirmed())
        return result

    # -- handlers

    def _start_job(self, effect: StartJob) -> None:
        if self._workers is None:
            self._workers = WorkerThreads(f"fdn-{self.id}")

        def serve() -> None:
            enter(effect.job.meta, effect.job.deadline_at, self._cluster)
            own_service_var.set(effect.job.service.title)
            self._threads[effect.job] = threading.get_ident()
            try:
                run_at_once(lambda: serve_job(self, effect.job))
            finally:
                del self._threads[effect.job]

        # An empty context, so that a reused thread carries no context variables from one job to the next.
        (effect.job.service.own_thread or self._workers).submit(functools.partial(contextvars.Context().run, serve))

    def _runners(self) -> dict[ClientJob, Any]:
        return self._threads.copy()  # an atomic copy, because the handlers' threads change the dict without the lock

    def _request_items(self, job: ClientJob) -> Iterator[Any]:
        while (item := self._run_steps(self._operations.next_request(job))) is not END:
            yield item

    # -- request streams

    def _feed(self, pending: Pending, items: Items) -> None:
        self._in_background(lambda: feed(self, pending, items))


add_blocking_forms(Client, ClientMethods, Client._forward, functools.cached_property, of="fdn.Client")
