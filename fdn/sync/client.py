"""`fdn.sync.Client`, the blocking driver of the thin client: a lock around the core, and one I/O thread.

An operation runs on the calling thread, under the lock, and sends at once. It releases the lock while it waits. The I/O
thread (`ClientIoThread`) reads the sockets, and wakes the waiting callers. Handlers run on worker threads. There is no
event loop.
"""

from __future__ import annotations  # evaluating annotations would slow the start of a script

import atexit
import collections
import contextvars
import functools
import os
import threading
import time
import weakref
from collections.abc import Callable, Collection, Coroutine, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, TypeVar

from fdn.client.client_methods import ClientMethods, CoordinationDriver
from fdn.client.client_operations import END, FOREVER, Steps
from fdn.client.client_sockets import ClientSockets
from fdn.client.core import CancelJob, StartJob
from fdn.client.decoded import UNTYPED, Decoded
from fdn.client.driver import converter
from fdn.client.handler_coroutines import Items, feed, send_items, serve_job
from fdn.client.pending import Pending, ReplyStream
from fdn.client.scopes import enter, meta_of, within_deadline
from fdn.client.serving import ClientJob
from fdn.client.signals import Wait
from fdn.parts import TASK_WORKER, resolve
from fdn.runner.slot_lending import holding_var, wait_in_slices
from fdn.runner.thread_pool import WorkerThreads
from fdn.scopes.child_exit import run_at_child_exit
from fdn.sync.blocking import add_blocking_forms, at_once, blocking_proxy, run_at_once
from fdn.sync.client_streams import ClientService, ClientStream, ClientSubscription
from fdn.sync.io_thread import ClientIoThread
from fdn.values.durations import Duration

if TYPE_CHECKING:
    from typing_extensions import TypeForm

    from fdn.calls.retry import Retry
    from fdn.client.client_lock import Acquisition
    from fdn.face_types import BlockingClientVerbs
    from fdn.messages.published import Published
    from fdn.sync.blocking_lock import ClientClaim
else:
    BlockingClientVerbs = object

__all__ = ("Client", "ClientService")

T = TypeVar("T")
_EXIT_S: Final = 1.0  # how long the program's exit waits for one client's lock
_BURST_GAP_S: Final = 0.0002  # messages with a shorter gap between them belong to a burst
_BURST_MESSAGES: Final = 8  # this many messages of a burst are sent singly before batching begins
_BURST_BATCH: Final = 160  # messages in one frame of a burst
_BATCH_LINGER_S: Final = 0.001  # the I/O thread sends an incomplete batch after this time
# The clients that have an I/O thread, which `_close_at_exit` closes.
_open: weakref.WeakSet[Client] = weakref.WeakSet()


class Client(CoordinationDriver["ClientClaim"], BlockingClientVerbs):
    """A blocking, thread-safe client of a cluster. It is not a member, and binds no port.

    ```python
    with fdn.sync.Client("tcp://127.0.0.1:7400") as client:
        assert client.call("math.add", [2, 3]) == 5
    ```

    The client connects to one node. After losing that node, it reconnects to a seed or another member. Calls in flight
    then fail with `Unreachable`, unless they have `retry=`. New calls wait for the connection within their timeout. The
    client restores its subscriptions and services. The next event has `missed == -1`, because events may be missing.

    Ctrl-C cancels a waiting call.

    Args:
        *seeds: Base addresses of nodes, `tcp://HOST:PORT`, tried in order. The default is `FDN_JOIN`.
        cluster: The cluster's name. `FDN_CLUSTER` replaces the default.
        timeout: The time limit of the handshake, and the default time limit of every method.
        reconnect: Reconnect after losing the node. If false, pending work fails at once, and the next call dials the
            seeds.
        key_file: The client's secret key from `fdn keys issue`. The file `authorized` beside it lists the trusted
            nodes. `FDN_KEY_FILE` replaces the default; an empty path means no key.
        strict: Refuse a request that would cause a warning, where the client can do so before any effect. None reads
            `FDN_STRICT`.
        warnings_off: The ids of warnings that the client neither logs nor refuses. None reads `FDN_WARNINGS_OFF`.
        direct: Call the only member that serves a name directly, where it is reachable. That saves a hop. See
            docs/explanation/switching.md.

    Attributes:
        id: This client's id.
        cluster: The cluster's name.
        key_file: The path of the secret key, or empty.
    """

    # The base classes, which the asyncio client shares, read these four to select the blocking forms.
    _BLOCKS = True
    _STREAM = ClientStream
    _SUBSCRIPTION = ClientSubscription
    _sender_id = staticmethod(threading.get_ident)

    def _set_up(self) -> None:
        """Create the blocking client's own state. `fdn.client.driver.Driver.__init__` calls this method last."""
        self._direct = self._direct_calls(Client)
        self._lock = threading.Lock()  # guards the core, and all attributes below
        # The file descriptors that the I/O thread must poll. `_watch_changes` counts their changes.
        self._watched: set[int] = set()
        self._burst_length = 0  # the number of consecutive casts and events in the current burst
        self._posted_at = 0.0
        self._watch_changes = 0
        self._io_thread: ClientIoThread | None = None
        self._workers: WorkerThreads | None = None
        self._threads: dict[ClientJob, int] = {}  # the thread id of each running job
        # The streams that finalizers have handed over without the lock. `_push` forgets them.
        self._abandoned: collections.deque[ReplyStream] = collections.deque()
        self._sockets = ClientSockets(
            self._core,
            time.monotonic,
            watch=self._watch,
            unwatch=self._unwatch,
            start_job=self._start_job,
            cancel_job=_ignore,  # a thread cannot be cancelled; the handler notices when it next sends
            keys=self._keys,
            blocks=True,
        )

    def __enter__(self) -> Client:
        self.connect()
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def connect(self) -> None:
        """Blocking form of `fdn.Client.connect`. Every other method also connects on demand."""
        self._run_steps(self._operations.connect())

    def close(self) -> None:
        """Blocking form of `fdn.Client.close`: wait until the node has all casts and events, and disconnect."""
        if self._pid != os.getpid():
            return
        if self._direct is not None:
            run_at_once(self._direct.close)
        if self._io_thread is None:
            return
        try:
            for subscription in list(self._durable_subscriptions):
                subscription._abort()
            self._run_steps(self._stops.confirm_goodbye())
        finally:  # also when `close` is interrupted
            with self._lock:
                io_thread = self._shut_down()
                context = self._sockets.release()
            if io_thread is not None:
                io_thread.join()
            if context is not None:
                context.term()

    # -- public methods

    def call(
        self,
        target: str,
        payload: Any = None,
        *,
        items: Iterable[Any] | None = None,
        timeout: Duration | None = None,
        headers: Mapping[str, str] | None = None,
        retry: Retry | int | None = None,
        channel: str = "data",
        key: str | bytes | None = None,
        priority: int = 0,
        match: str | None = None,
        returns: TypeForm[Decoded] = UNTYPED,
    ) -> Decoded:
        """Blocking form of `fdn.Client.call`: call a service anywhere in the cluster, and return the result."""
        convert: Callable[[Any], Decoded] | None = None if returns is None else converter(returns)
        send_options = meta_of(self, target, headers, key, priority, match)
        if channel == "data":
            timeout = within_deadline(target, timeout, self._operations.timeout_s)
            if (direct := self._direct) and items is None and key is None and not (retry or priority or match):
                result: Decoded = run_at_once(lambda: direct.call(target, payload, timeout, headers, send_options))
                return result if convert is None else convert(result)
        if items is None:
            result = self._run_steps(
                self._operations.call(
                    target,
                    payload,
                    timeout=timeout,
                    headers=headers,
                    retry=retry,
                    channel=channel,
                    send_options=send_options,
                )
            )
            return result if convert is None else convert(result)
        opening = self._open_streaming_call(target, payload, timeout, headers, retry, channel, send_options)
        pending = self._run_steps(opening)
        try:
            run_at_once(lambda: send_items(self, pending, items))
            result = self._run_steps(self._operations.wait_for_reply(pending))
            return result if convert is None else convert(result)
        finally:
            self._forget(pending)

    def cast(
        self,
        target: str,
        payload: Any = None,
        *,
        headers: Mapping[str, str] | None = None,
        key: str | bytes | None = None,
        priority: int = 0,
        match: str | None = None,
        latest: str | None = None,
        copy: bool = True,
    ) -> None:
        """Blocking form of `fdn.Client.cast`: send a one-way message, at most once and in order."""
        send_options = meta_of(self, target, headers, key, priority, match, latest)
        # The fast path never waits. The slow path is a full operation, which may wait.
        if not self._post(self._operations.try_cast, target, payload, headers, send_options):
            self._run_steps(self._operations.cast(target, payload, headers, send_options))

    def publish(
        self,
        subject: str,
        payload: Any = None,
        *,
        headers: Mapping[str, str] | None = None,
        key: str | bytes | None = None,
        priority: int = 0,
        delivery: str | None = None,
        id: str | None = None,
        durable: bool = False,
        latest: str | None = None,
        copy: bool = True,
    ) -> Published | None:
        """Blocking form of `fdn.Client.publish`: publish an event to all subscribers of `subject`."""
        send_options = meta_of(self, subject, headers, key, priority, None, latest)
        if delivery is not None or id is not None or durable:
            self._check_delivery(delivery, latest)
            return self._run_steps(
                self._operations.publish_acknowledged(subject, payload, headers, send_options, delivery, id, durable)
            )
        if not self._post(self._operations.try_publish, subject, payload, headers, send_options):
            self._run_steps(self._operations.publish(subject, payload, headers, send_options))
        return None

    def serve(
        self,
        name: str,
        handler: Callable[..., Any],
        *,
        version: str = "",
        capabilities: Collection[str] = (),
        concurrency: int = 8,
        handler_timeout: Duration | None = None,
    ) -> ClientService:
        """Blocking form of `fdn.Client.serve`. The handler is a function or generator, and runs on a thread.

        Annotate a parameter as `Iterator` for a request stream. A run beyond `handler_timeout` fails, and its thread
        goes on beside the next run.
        """
        offering = self._offer_handler(name, handler, version, capabilities, concurrency, handler_timeout)
        return ClientService(self, self._run_steps(offering))

    def work(self, task: Callable[..., Any]) -> ClientService:
        """Blocking form of `fdn.Client.work`. The function runs on a thread, and stops only by `is_cancelled`."""
        return ClientService(self, self._run_steps(self._operations.offer(resolve(TASK_WORKER)(self, task))))

    @blocking_proxy
    def proxy(
        self,
        protocol: Any,
        name: str,
        *,
        retry: Retry | int | None = None,
        timeout: Duration | None = None,
        match: str | None = None,
    ) -> Any:
        """Blocking form of `fdn.Client.proxy`. `fdn.sync.Node.proxy` describes its types."""
        return self._proxy(protocol, name, retry, timeout, match)

    def _forward(self, name: str, method: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        """Call a method of `ClientMethods` on this client. The generated blocking forms all go through this method."""
        return at_once(method(self, *arguments, **options))

    # -- the driver

    def _subscribe_durably(self, pattern: str, handler: Any, **options: Any) -> Any:
        from fdn.services.streams.consumers.blocking import subscribe_client

        return subscribe_client(self, pattern, handler, **options)

    def _wrap_claim(self, acquisition: Acquisition, timeout: Duration | None) -> ClientClaim:
        from fdn.sync.blocking_lock import ClientClaim

        return ClientClaim(acquisition, timeout)

    def _in_background(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        threading.Thread(target=run_at_once, args=(work,), name="fdn-client", daemon=True).start()

    def _run_steps(self, steps: Steps[T]) -> T:
        """Run an operation to its end. The lock is held, except during its waits."""
        self._check_process()
        # A `memory://` node runs on an event loop in this process, and blocking that loop's thread would hang.
        if self._in_memory:
            from fdn.client.memory_socket import refuse_loop_thread

            refuse_loop_thread(self.endpoint)
        with self._lock:
            try:
                while True:
                    # An operation is a generator that yields each `Wait`, and returns its result.
                    self._wait(next(steps))
            except StopIteration as done:
                result: T = done.value
                return result
            finally:
                steps.close()
                self._push()

    def _post(self, queue: Callable[..., bool], *arguments: Any) -> bool:
        """Queue a cast or event with the fast path `queue`. Return False if the caller must use the slow path.

        A lone message is sent at once. In a burst, messages wait a moment, so that they share a frame.
        """
        self._check_process()
        with self._lock:
            if self._in_memory or self._io_thread is None or not queue(*arguments):
                return False
            now = time.monotonic()
            self._burst_length = self._burst_length + 1 if now - self._posted_at < _BURST_GAP_S else 0
            self._posted_at = now
            if self._burst_length < _BURST_MESSAGES or not self._burst_length % _BURST_BATCH:
                self._push()
                self._posted_at = time.monotonic()
            elif not self._io_thread.sends_at:
                self._io_thread.sends_at = now + _BATCH_LINGER_S
                self._io_thread.wake()
            return True

    def _run_now(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function of the core under the lock, and then send the messages that it has queued."""
        self._check_process()
        with self._lock:
            try:
                return function(*arguments)
            finally:
                self._push()

    def _wait(self, wait: Wait) -> None:
        """Send the queued messages, and block without the lock until the signal fires or the time is up."""
        # A taken lock serves as a one-time event: the signal releases it, and the second `acquire` waits for that.
        gate = threading.Lock()
        gate.acquire()
        wait.signal.add(gate.release)  # before sending, because a send may fire the signal
        self._push()
        try:
            self._lock.release()  # inside the `try`, so that `finally` retakes the lock after an interrupt
            # On a task's thread, wait in slices: a timeout or a cancellation reaches it only between two blocking
            # calls.
            if holding_var.get() is not None:
                wait_in_slices(lambda seconds: gate.acquire(timeout=seconds), wait.until)
            elif wait.until == FOREVER:
                gate.acquire()
            else:
                gate.acquire(timeout=max(0.0, wait.until - time.monotonic()))
        finally:
            try:
                self._take_lock()
            finally:
                wait.signal.discard(gate.release)

    def _take_lock(self) -> None:
        """Take the lock, and only then raise any `KeyboardInterrupt` that came meanwhile.

        The caller releases the lock.
        """
        taken: list[bool] = []
        interrupt: BaseException | None = None
        while not taken:
            try:
                # A single step of the interpreter, so no interrupt can come between taking the lock and recording that.
                taken.extend(map(self._lock.acquire, (True,)))
            except BaseException as error:
                interrupt = error
        if interrupt is not None:
            raise interrupt

    def _push(self) -> None:
        """Send the queued messages, and start or wake the I/O thread if necessary. The caller holds the lock."""
        while self._abandoned:
            self._core.forget(self._abandoned.popleft())
        if self._io_thread is None:
            if not self._core.has_effects:
                return  # the client is closed, and stays so until an operation dials
            self._io_thread = ClientIoThread(self)
            _open.add(self)
            run_at_child_exit(_close_at_exit, self._pid)
        # True means that work is left for the I/O thread. That thread's `until` is the end of its current poll.
        more = self._sockets.push()
        deadline = self._core.next_deadline()
        is_sooner = deadline is not None and deadline < self._io_thread.until
        if more or is_sooner or self._io_thread.watch_changes != self._watch_changes:
            self._io_thread.wake()

    def _watch(self, descriptor: int) -> None:
        self._watched.add(descriptor)
        self._watch_changes += 1

    def _unwatch(self, descriptor: int) -> None:
        self._watched.discard(descriptor)
        self._watch_changes += 1

    def _shut_down(self) -> ClientIoThread | None:
        """Fail all pending work, and send BYE. The caller holds the lock.

        Return the I/O thread, which ends soon, so that the caller can join it after releasing the lock.
        """
        self._operations.closed = True
        self._core.close()
        self._sockets.push()
        io_thread, self._io_thread = self._io_thread, None
        if io_thread is not None:
            io_thread.wake()
        _open.discard(self)
        self._end_workers()
        return io_thread

    def _end_workers(self) -> None:
        if self._workers is not None:
            self._workers.end()
            self._workers = None

    def _release_resources(self) -> None:
        """Release all resources until the next operation, because no node was reached or the node is gone for good."""
        self._io_thread = None
        _open.discard(self)
        self._end_workers()
        self._sockets.close()

    def _abandon(self, stream: ReplyStream) -> None:
        """Forget a stream from its finalizer, which may run on any thread, even one that holds the lock."""
        if self._pid != os.getpid():
            return
        self._abandoned.append(stream)
        if self._lock.acquire(blocking=False):
            try:
                self._push()
            finally:
                self._lock.release()

    # -- handlers

    def _start_job(self, effect: StartJob) -> None:
        if self._workers is None:
            self._workers = WorkerThreads(f"fdn-{self.id}")

        def serve() -> None:
            enter(effect.job.meta, effect.job.deadline_at)
            self._threads[effect.job] = threading.get_ident()
            try:
                run_at_once(lambda: serve_job(self, effect.job))
            finally:
                del self._threads[effect.job]

        # An empty context, so that a reused thread carries no context variables from one job to the next.
        self._workers.submit(functools.partial(contextvars.Context().run, serve))

    def _runners(self) -> dict[ClientJob, Any]:
        return self._threads.copy()  # an atomic copy, because the handlers' threads change the dict without the lock

    def _request_items(self, job: ClientJob) -> Iterator[Any]:
        while (item := self._run_steps(self._operations.next_request(job))) is not END:
            yield item

    # -- request streams

    def _feed(self, pending: Pending, items: Items) -> None:
        self._in_background(lambda: feed(self, pending, items))


# Give `Client` a blocking form of each public member of `ClientMethods` that it does not define itself.
add_blocking_forms(Client, ClientMethods, Client._forward, functools.cached_property, of="fdn.Client")


def _ignore(effect: CancelJob) -> None:
    """Ignore a cancellation, because a thread cannot be stopped. The core drops the handler's reply."""


@atexit.register
def _close_at_exit() -> None:
    """Close the clients that are still open when the program exits. Ctrl-C ends the wait for their nodes."""
    waits = True
    for client in list(_open):
        if client._pid != os.getpid() or not client._lock.acquire(timeout=_EXIT_S):
            continue
        client._lock.release()
        try:
            if waits and not client._in_memory:  # a node in memory may have ended with its loop
                client._run_steps(client._stops.confirm_goodbye())
        except KeyboardInterrupt:
            waits = False
        with client._lock:
            client._sockets.push()
            client._shut_down()
            client._sockets.close()
