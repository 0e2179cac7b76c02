"""A node for programs with threads: `fdn.Node` on an event loop in a thread of its own, behind blocking verbs."""

import asyncio
import atexit
import concurrent.futures
import logging
import os
import threading
import types
import weakref
from collections.abc import AsyncIterable, Callable, Collection, Coroutine, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, overload

from fdn import node as async_node
from fdn.app import App
from fdn.blobs.blobs import BlobSource
from fdn.call_site import call_site
from fdn.calls.retry import Retry
from fdn.calls.streams import Stream
from fdn.durations import Duration
from fdn.errors import Error
from fdn.events.delivery.classes import DeliveryClass
from fdn.events.queue import Gap
from fdn.events.subscriptions import Event, Subscription
from fdn.exits import run_loop
from fdn.handlers.draining import DrainReport
from fdn.messages.blob import Blob, Progress
from fdn.messages.offers import Offer
from fdn.messages.rerun_pauses import subscription_retries
from fdn.node import NodeStats
from fdn.registry.check import Looking
from fdn.runtime.facts import Fact
from fdn.runtime.hand_over import PendingMove, RetireReport
from fdn.runtime.send_options import Key
from fdn.runtime.view import Member
from fdn.settings import Settings
from fdn.settings.policy import Policy
from fdn.sync.agreement import Blocking, BlockingAgreement
from fdn.sync.node_streams import NodeStream, NodeSubscription, aside
from fdn.verbs.options import T, WhenFull

if TYPE_CHECKING:
    import numpy

    from fdn.runtime.ask_all import ClusterAnswers, MemberSelection, Merge
    from fdn.services.streams.consumers.event import DurableEvent
    from fdn.services.streams.consumers.moments import Moment
    from fdn.sync.durable import BlockingDurableSubscription

__all__ = ("Node",)

_log = logging.getLogger(__name__)
_EXIT_S: Final = 2.0  # what the end of a program may wait for a node to say goodbye
_HANDLER_THREADS: Final = 4
_running: "weakref.WeakSet[Node]" = weakref.WeakSet()


class Node(BlockingAgreement):
    """The blocking, thread-safe form of `fdn.Node`.

    ```python
    with fdn.sync.Node(app, join=["tcp://127.0.0.1:7400"]) as node:
        assert node.call("math.add", {"a": 2, "b": 3}) == 5
    ```

    `def` handlers run on the node's loop, and must not block. Plain functions passed to `serve` and `subscribe` run on
    threads. Ctrl-C cancels a waiting call.

    Args:
        *apps: Apps whose services, subscriptions, timers and lifespans the node runs.
        **settings: The keyword arguments of `fdn.Node`.
    """

    def __init__(self, *apps: App, **settings: Any) -> None:
        self._node = async_node.Node(*apps, **settings)
        self._pid = os.getpid()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        # What is handed to the loop before its end is cancelled with it; behind it nobody would ever answer. Reentrant,
        # because a generator that is collected as garbage may come here from anywhere.
        self._gate = threading.RLock()
        self._is_ending = False

    def __repr__(self) -> str:
        return f"<blocking {self._node!r}>"

    def __enter__(self) -> "Node":
        self.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop()

    # -- life

    def start(self) -> None:
        """Start the node on a new thread. Raises the errors of `fdn.Node.start`."""
        if self._thread is not None:
            raise Error("this node was started already; a node starts once", hint="make a new Node")
        started = threading.Event()
        self._thread = threading.Thread(target=self._run_loop, args=(started,), name="fdn-sync-node", daemon=True)
        self._thread.start()
        started.wait()
        _running.add(self)
        try:
            self._do(self._node.start)
        except BaseException:
            self._end()
            raise

    def stop(self) -> None:
        """Drain, leave the cluster, and release everything. Idempotent."""
        if self._pid != os.getpid() or self._loop is None or self._loop.is_closed():
            return
        self._check_thread()
        try:
            self._do(self._node.stop)
        except Error:
            if not self._is_ending:  # else another thread was first
                raise
        finally:
            self._end()

    def leave(self) -> None:
        """Alias of `stop`. The members record a stopped node as `left`, not as `dead`."""
        self.stop()

    def close(self) -> None:
        """Alias of `stop`, for `contextlib.closing`."""
        self.stop()

    def wait_stopped(self) -> None:
        """Wait until the node has stopped for any reason, including `fdn leave`."""
        self._do(self._node.wait_stopped)

    def drain(self) -> DrainReport:
        """Stop accepting work, and finish the running work. See `fdn.Node.drain`."""
        return self._do(self._node.drain)

    def retire(
        self, *, timeout: Duration | None = None, progress: Callable[[Sequence[PendingMove]], object] | None = None
    ) -> RetireReport:
        """Move this node's votes, copies and leaderships away. See `fdn.Node.retire`. `progress` must not block."""
        return self._do(lambda: self._node.retire(timeout=timeout, progress=progress))

    def join(self, *seeds: str) -> None:
        """Join the cluster of `seeds`, which are base addresses."""
        self._do(lambda: self._node.join(*seeds))

    # -- messaging

    def call(
        self,
        target: str,
        payload: Any = None,
        *,
        returns: type[T] | None = None,
        timeout: Duration | None = None,
        retry: Retry | int | None = None,
        items: Iterable[Any] | AsyncIterable[Any] | None = None,
        key: Key | None = None,
        priority: int | None = None,
        when_full: WhenFull | None = None,
        match: str | None = None,
        policy: Policy | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> T:
        """Call `service.method` on one of the nodes that offer it. See `fdn.Node.call`."""
        return self._do(
            lambda: self._node.call(
                target,
                payload,
                returns=returns,
                timeout=timeout,
                retry=retry,
                items=self._items(items),
                key=key,
                priority=priority,
                when_full=when_full,
                headers=headers,
                match=match,
                policy=policy,
            )
        )

    def cast(
        self,
        target: str,
        payload: Any = None,
        *,
        delivery: DeliveryClass | None = None,
        confirm: bool = False,
        key: Key | None = None,
        priority: int | None = None,
        latest: str | None = None,
        when_full: WhenFull | None = None,
        match: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> None:
        """Send a one-way message to one instance of a service. See `fdn.Node.cast`."""

        async def cast() -> None:
            await self._node.cast(
                target,
                payload,
                delivery=delivery,
                confirm=confirm,
                key=key,
                priority=priority,
                latest=latest,
                when_full=when_full,
                headers=headers,
                match=match,
            )

        self._do(cast)

    def publish(
        self,
        subject: str,
        payload: Any = None,
        *,
        delivery: DeliveryClass | None = None,
        causal: str | None = None,
        confirm: bool = False,
        key: Key | None = None,
        priority: int | None = None,
        latest: str | None = None,
        when_full: WhenFull | None = None,
        headers: Mapping[str, str] | None = None,
        id: str | None = None,
    ) -> int:
        """Publish an event, and return the number of receiving nodes. See `fdn.Node.publish`."""

        async def publish() -> int:
            return await self._node.publish(
                subject,
                payload,
                delivery=delivery,
                causal=causal,
                confirm=confirm,
                key=key,
                priority=priority,
                latest=latest,
                when_full=when_full,
                headers=headers,
                id=id,
            )

        return self._do(publish)

    def blob(self, source: BlobSource) -> Blob:
        """Create a blob that other nodes can fetch until `blob.release()`. See `fdn.Node.blob`."""
        return self._do(lambda: self._node.blob(source))

    def read_blob(self, blob: Blob, progress: Progress | None = None) -> memoryview:
        """Fetch a blob into memory. `progress` runs on the node's thread. See `fdn.Blob.read`."""
        return self._do(lambda: blob.read(progress))

    def save_blob(
        self, blob: Blob, path: str | os.PathLike[str], progress: Progress | None = None, hold: bool = False
    ) -> None:
        """Fetch a blob into a file. `progress` runs on the node's thread. See `fdn.Blob.save`."""
        self._do(lambda: blob.save(path, progress, hold))

    def shared_buffer(self, size: int) -> memoryview:
        """Allocate shared memory for zero-copy sends on this host. See `fdn.Node.shared_buffer`."""
        return self._node.shared_buffer(size)

    def shared_array(self, shape: "int | tuple[int, ...]", dtype: Any = "float64") -> "numpy.ndarray[Any, Any]":
        """Allocate a numpy array in shared memory. See `fdn.Node.shared_array`."""
        return self._node.shared_array(shape, dtype)

    def flush(self, timeout: Duration | None = None) -> int:
        """Wait until every message sent with `delivery=` is acknowledged or abandoned. See `fdn.Node.flush`."""
        return self._do(lambda: self._node.flush(timeout))

    def stream(
        self,
        target: str,
        payload: Any = None,
        *,
        items: Iterable[Any] | AsyncIterable[Any] | None = None,
        returns: type[T] | None = None,
        timeout: Duration | None = None,
        key: Key | None = None,
        priority: int | None = None,
        when_full: WhenFull | None = None,
        match: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> "NodeStream[T]":
        """Iterate over the streamed reply of a generator. See `fdn.Node.stream`."""

        async def make() -> Stream[Any]:
            return self._node.stream(
                target,
                payload,
                items=self._items(items),
                returns=returns,
                timeout=timeout,
                key=key,
                priority=priority,
                when_full=when_full,
                headers=headers,
                match=match,
            )

        return NodeStream(self, self._do(make))

    def proxy(self, protocol: Callable[..., T], name: str, **options: Any) -> T:
        """Blocking form of `fdn.Node.proxy`. The protocol may declare plain functions and iterators."""
        return self._node._proxy(self, protocol, name, **options)

    @overload
    def subscribe(
        self,
        pattern: str,
        handler: Callable[["Event[Any] | Gap"], Any] | None = None,
        *,
        payload: type[T] | None = None,
        queue: str = "",
        policy: str = "wait",
        queue_max: int | None = None,
        retries: int | None = None,
        timeout: Duration | None = None,
    ) -> "NodeSubscription[T]": ...

    @overload
    def subscribe(
        self,
        pattern: str,
        handler: Callable[["DurableEvent[Any]"], Any] | None = None,
        *,
        payload: type[T] | None = None,
        queue: str = "",
        policy: str = "wait",
        queue_max: int | None = None,
        retries: int | None = None,
        timeout: Duration | None = None,
        durable: str,
        since: "Moment | None" = None,
        backoff: Duration | None = None,
    ) -> "BlockingDurableSubscription[T]": ...

    def subscribe(
        self,
        pattern: str,
        handler: Callable[[Any], Any] | None = None,
        *,
        payload: type[T] | None = None,
        queue: str = "",
        policy: str = "wait",
        queue_max: int | None = None,
        retries: int | None = None,
        timeout: Duration | None = None,
        durable: str = "",
        since: "Moment | None" = None,
        backoff: Duration | None = None,
    ) -> "NodeSubscription[T] | BlockingDurableSubscription[T]":
        """Subscribe to a subject or pattern. Iterate over the result, or pass `handler`.

        Args:
            pattern: A subject. `*` matches one token, and a final `>` matches one or more tokens.
            handler: A function that receives each event or `Gap` in turn, on its own thread. Its exceptions are logged.
            payload: The payload type for iteration. None yields plain values. Events of another type are logged and
                dropped.
            queue: A consumer group. Each event reaches one member of the group in the whole cluster.
            policy: The action when the queue is full: `wait`, `drop_oldest` or `drop_newest`. `wait` delays all events
                from the publishers' nodes to this node.
            queue_max: The queue's capacity in events. None uses `events.queue_max`.
            retries: The number of reruns after the handler raises. The pauses double from 0.1 s to 5 s.
                None is 0, or 5 with `durable`.
            timeout: The time limit for the members' confirmations. None uses the node's `events.subscribe_timeout_s`; 0
                does not wait.
            durable: The name of a durable group on the streams that store `pattern`. See `fdn.Node.subscribe`.
            since: Where a new durable group starts. None is the oldest stored event.
            backoff: A durable subscription's first pause after a failure. None is 0.5 s.
        """
        if durable or since is not None or backoff is not None:
            from fdn.sync.durable import subscribe_node

            return self._do(
                lambda: subscribe_node(
                    self._node,
                    pattern,
                    handler,
                    payload=payload,
                    timeout=timeout,
                    queue=queue,
                    retries=retries,
                    durable=durable,
                    since=since,
                    backoff=backoff,
                    policy=policy,
                    queue_max=queue_max,
                )
            )

        async def subscribe() -> Subscription[Any]:
            wanted = self._node.subscribe(
                pattern,
                payload=payload,
                queue=queue,
                policy=policy,
                queue_max=queue_max,
                timeout=timeout,
            )
            return await wanted

        retries = subscription_retries(retries, handler)
        return NodeSubscription(self, self._do(subscribe), handler, retries)

    def serve(
        self,
        name: str,
        target: Any,
        *,
        version: str = "",
        capabilities: Collection[str] = (),
        concurrency: int | None = None,
        mailbox_max: int | None = None,
        threads: int = _HANDLER_THREADS,
        retries: int = 0,
        labels: Mapping[str, str] | None = None,
        weight: int = 1,
        endpoint: str = "",
        checks: Sequence[Looking] = (),
    ) -> None:
        """Serve a class, an instance or a function under `name`. `fdn.App.service` describes the options.

        Plain functions run on `threads` threads, so they may block. Pass `threads=0` to run them on the node's loop.
        """

        async def serve() -> None:
            self._node.serve(
                name,
                target,
                version=version,
                capabilities=capabilities,
                concurrency=concurrency,
                mailbox_max=mailbox_max,
                threads=threads,
                retries=retries,
                labels=labels,
                weight=weight,
                endpoint=endpoint,
                checks=checks,
            )

        self._do(serve)

    def withdraw(self, name: str) -> None:
        """Stop serving `name`, and cancel its running handlers."""
        self._do(lambda: self._node.withdraw(name))

    # -- what is known

    @property
    def id(self) -> str:
        """The node id: the name and 64 random bits."""
        return self._node.id

    @property
    def name(self) -> str:
        """The human-readable node name."""
        return self._node.name

    @property
    def endpoint(self) -> str:
        """The coordination endpoint, which other nodes join and clients connect to."""
        return self._node.endpoint

    @property
    def endpoints(self) -> Mapping[str, str]:
        """Channel name to advertised endpoint."""
        return self._node.endpoints

    @property
    def node_id(self) -> str:
        """The unique id of the node. Alias of `id`."""
        return self.id

    @property
    def node_name(self) -> str:
        """The name of the node. Alias of `name`."""
        return self.name

    @property
    def settings(self) -> Settings:
        """The settings of the node."""
        return self._node.settings

    @property
    def http(self) -> str:
        """The node's HTTP address as `http://HOST:PORT`; empty if HTTP is off."""
        return self._node.http

    @property
    def dns(self) -> str:
        """The node's DNS address as `HOST:PORT`; empty if DNS is off."""
        return self._node.dns

    @property
    def topology(self) -> Any:
        """Blocking form of `fdn.Node.topology`."""
        return self._agree(lambda: self._node.topology)

    def neighbours(self) -> tuple[Member, ...]:
        """Return the members to which this node has direct links."""
        return self._node.neighbours()

    def facts(self) -> Iterator[Fact]:
        """Iterate over changes of members and links. See `fdn.Node.facts`."""
        facts: Iterator[Fact] = Blocking(self, self._node).facts()
        return facts

    def members(self) -> tuple[Member, ...]:
        """Return all remembered members, including dead and departed members, sorted by name."""
        return self._node.members()

    def reachable(self) -> tuple[Member, ...]:
        """Return the members that this node can reach, including itself."""
        return self._node.reachable()

    def offers(self) -> Mapping[str, tuple[Offer, ...]]:
        """Return the services of each living member, by node id."""
        return self._on_loop(self._node.offers)

    @property
    def registry(self) -> Any:
        """Blocking form of `fdn.Node.registry`. Iterate over `watch()` with `for`."""
        return Blocking(self, self._on_loop(lambda: self._node.registry))

    @property
    def metrics(self) -> Any:
        """The node's metrics, with a blocking `query`. See `fdn.Node.metrics`."""
        own = self._node.metrics
        query = Blocking(self, own).query
        return types.SimpleNamespace(counter=own.counter, gauge=own.gauge, histogram=own.histogram, query=query)

    def ping(self, node: str, channel: str = "data", timeout: Duration = 1.0) -> float:
        """Round trip to a member on one channel, in seconds."""
        return self._do(lambda: self._node.ping(node, channel, timeout))

    def ask(self, node: str, request: str, payload: Any = None, *, timeout: Duration | None = None) -> Any:
        """Ask a member's control plane a system request. See `fdn.Node.ask`."""
        return self._do(lambda: self._node.ask(node, request, payload, timeout=timeout))

    def ask_all(
        self,
        request: str,
        payload: Any = None,
        *,
        members: "MemberSelection" = None,
        merge: "Merge | None" = None,
        initial: Any = None,
        timeout: Duration | None = None,
        bytes_max: int | None = None,
    ) -> "ClusterAnswers":
        """Send one system request to every member. `merge` runs on the node's thread. See `fdn.Node.ask_all`."""
        return self._do(
            lambda: self._node.ask_all(
                request, payload, members=members, merge=merge, initial=initial, timeout=timeout, bytes_max=bytes_max
            )
        )

    def stats(self) -> NodeStats:
        """Counters of every component."""
        return self._do(self._node.stats)

    # -- the thread

    def _do(self, make: Callable[[], Coroutine[Any, Any, T]], timeout: float | None = None) -> T:
        """Run a coroutine on the loop, with the context of this thread, and wait for its result."""

        async def run() -> T:
            return await make()

        with self._gate:
            loop = self._check()
            future = asyncio.run_coroutine_threadsafe(run(), loop)
        try:
            return future.result(timeout)
        except concurrent.futures.CancelledError:
            raise Error("this node was stopped meanwhile", hint="make a new Node") from None
        except BaseException:
            future.cancel()  # an interrupt, or the timeout: nobody waits any more
            raise

    def _on_loop(self, act: Callable[[], T]) -> T:
        async def run() -> T:
            return act()

        return self._do(run)

    def _check(self) -> asyncio.AbstractEventLoop:
        if self._pid != os.getpid():
            raise Error("this node was made before a fork", hint="start a new one here")
        if self._loop is None or self._is_ending or self._loop.is_closed():
            raise Error(
                f"this node does not run{call_site()}",
                hint="use it inside `with fdn.sync.Node(...)`, or between start and stop",
            )
        self._check_thread()
        return self._loop

    def _check_thread(self) -> None:
        if threading.current_thread() is self._thread:
            raise Error(
                "a blocking verb on the node's own loop would wait for itself",
                hint="in a handler that runs there use `fdn.Node`, or serve it with threads=",
            )

    def _items(self, items: Iterable[Any] | AsyncIterable[Any] | None) -> Any:
        """A request stream, whose iterator may block, so that it must not run on the loop."""
        return items if items is None or isinstance(items, AsyncIterable | list | tuple) else aside(iter(items))

    def _run_loop(self, started: threading.Event) -> None:
        async def until_ended() -> None:
            self._loop = asyncio.get_running_loop()
            self._ended = asyncio.Event()
            started.set()
            await self._ended.wait()

        try:
            run_loop(until_ended())
        finally:
            _running.discard(self)

    def _end(self) -> None:
        """Let the thread end."""
        if self._loop is not None and self._thread is not None:
            with self._gate:
                self._is_ending = True
                try:
                    self._loop.call_soon_threadsafe(self._ended.set)
                except RuntimeError:
                    pass  # another thread was first
            self._thread.join()


@atexit.register
def _forsake() -> None:
    """A program ended without stopping its nodes: say goodbye, but do not wait for long."""
    for node in list(_running):
        if node._pid != os.getpid() or node._loop is None or node._loop.is_closed():
            continue
        try:
            node._do(node._node.stop, _EXIT_S)
        except Exception as error:
            # The peers will find out. What its pending tasks say as they are torn down is of no use to anybody.
            node._loop.set_exception_handler(lambda loop, context: None)
            _log.debug("the node was left behind: %r", error)
