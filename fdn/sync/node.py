"""`fdn.sync.Node`: an `fdn.Node` whose event loop runs on a background thread, behind blocking methods.

This module holds the methods that differ from their asyncio forms. `add_blocking_forms` generates the others.
"""

import asyncio
import atexit
import contextlib
import contextvars
import functools
import math
import os
import sys
import threading
import time
import weakref
from collections.abc import AsyncIterable, Callable, Collection, Coroutine, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Literal, Never, TypedDict, TypeVar, Unpack, overload

from fdn import node as async_node
from fdn.app import App
from fdn.calls.retry import Retry
from fdn.client.awaitables import resolved
from fdn.errors import Error
from fdn.events.event_handlers import annotated_handler
from fdn.events.handler_options import (
    OrderedBy,
    SubscribeOptions,
    check_concurrency,
    check_latest,
    event_key,
    has_annotations,
    limited_handler,
)
from fdn.handlers.draining import DrainReport, DrainStage
from fdn.handlers.injection import inject
from fdn.handlers.pool_options import subscription_pool_limits
from fdn.handlers.thread_construction import blocks_loop
from fdn.messages.payloads import encode_value, wire_size
from fdn.messages.retries_argument import valid_retries
from fdn.parts import resolve
from fdn.receiving.cursor import fail_left, holds_event
from fdn.registry.check import CheckSpec
from fdn.runner.slot_lending import holding_var, wait_in_slices
from fdn.runtime.diagnostics.call_site import call_site
from fdn.runtime.loops.loop_end import AT_ONCE_S
from fdn.runtime.loops.plane_thread import PlaneLoop, RealTimeLoop
from fdn.scopes.interrupted_reads import InterruptibleGenerator
from fdn.scopes.interruptions import (
    cannot_wait,
    holds_logging_lock,
    is_in_finalizer,
    is_in_signal_handler,
    lending_logging_lock,
    start_daemon,
)
from fdn.scopes.process_exits import run_loop
from fdn.settings import Settings
from fdn.settings.policy import Policy
from fdn.sync.blocking import Blocking, Run, add_blocking_forms, at_once, blocking_form, blocking_proxy, call_blocking
from fdn.sync.deferred_sends import LOGGING_DEADLOCK, POLL_S, DeferredSends
from fdn.sync.log_queue import LogQueue
from fdn.sync.loop_calls import LoopCall, threads_in_logging
from fdn.sync.node_streams import NodeStream, NodeSubscription, iterate_on_thread
from fdn.transports.buffer_ownership import owned_parcel
from fdn.transports.parcel import Parcel
from fdn.values.durations import Duration
from fdn.values.imported_modules import imported
from fdn.verbs.config import SectionHandles
from fdn.verbs.options import T
from fdn.verbs.worker_pools import MapProgress

if TYPE_CHECKING:
    from typing_extensions import TypeForm

    from fdn import Config
    from fdn.face_types import BlockingLiveConfig, BlockingNodeService, BlockingNodeVerbs, NodeOptions
    from fdn.services.streams.consumers.blocking import BlockingDurableSubscription
    from fdn.services.streams.consumers.moments import Moment
    from fdn.sync.port import BlockingPort
else:
    BlockingNodeVerbs = object

__all__ = ("Node",)

_R = TypeVar("_R")
_HANDLER_THREADS: Final = 4
# These members of `fdn.Node` are safe on any thread, and work before the start and after the stop.
_ANY_THREAD: Final = {
    *("id", "name", "node_id", "node_name", "endpoint", "endpoints", "http", "dns", "metrics"),
    *("members", "reachable", "neighbours", "shared_buffer", "shared_array"),
}
_Section = TypeVar("_Section", bound="Config")
_ONE_WAY_KINDS: Final = {"cast": "cast", "publish": "event"}
_started: "weakref.WeakSet[Node]" = weakref.WeakSet()


class _OnceOptions(TypedDict, total=False):
    ttl: Duration | None
    timeout: Duration


class _SubscribeOptions(SubscribeOptions, total=False):
    processes: int | str
    memory: int | str | None
    recycle_after: int | None


class _ProxyOptions(TypedDict, total=False):
    retry: Retry | int | None
    timeout: Duration | None
    balance: str | None
    policy: Policy | None
    match: str | None


class Node(BlockingNodeVerbs):
    """The blocking, thread-safe form of `fdn.Node`.

    ```python
    with fdn.sync.Node(app, join=["tcp://127.0.0.1:7400"]) as node:
        assert node.call("math.add", {"a": 2, "b": 3}) == 5
    ```

    `def` handlers run on the node's loop, and must not block. Plain functions passed to `serve` and `subscribe` run on
    threads. Ctrl-C cancels a waiting call. `publish`, `cast` and `close` also work in a signal handler, a logging
    handler, a finalizer and `atexit`. In a signal handler that has interrupted the work on an event or a queue item,
    `drain` only begins.

    A function on a thread or in a worker process gets its node in this form through a parameter with this annotation.

    Args:
        *apps: Apps whose services, subscriptions, timers and lifespans the node runs.
        **settings: The keyword arguments of `fdn.Node`.
    """

    def __init__(self, *apps: App, **settings: "Unpack[NodeOptions]") -> None:
        if (freezegun := imported("freezegun.api")) is not None and freezegun.freeze_factories:
            settings.setdefault("wall", freezegun.real_time)  # the default is frozen if the freeze preceded its import
        self._attach(async_node.Node(*apps, **settings))
        self._node._stops_with_loop = True

    @classmethod
    def _wrap(cls, node: async_node.Node) -> "Node":
        """Wrap a node that already runs on its own loop, for a parameter annotated `fdn.sync.Node`."""
        blocking = cls.__new__(cls)
        blocking._attach(node)
        blocking._loop = node._loop
        return blocking

    def _attach(self, node: async_node.Node) -> None:
        self._node = node
        self._pid = os.getpid()
        self._loop: asyncio.AbstractEventLoop | None = None
        # It stays None for a node from `_wrap`, whose loop this object does not own.
        self._thread: threading.Thread | None = None
        self._calls: set[LoopCall[Any]] = set()  # the calls for which threads wait
        self._log = LogQueue()
        self._deferred = DeferredSends(self._log, __name__)
        self._is_ending = False

    def __repr__(self) -> str:
        return f"<blocking {self._node!r}>"

    def __reduce__(self) -> Any:
        """Pickle the node for a worker process. That process's pickler replaces the inner node with a proxy."""
        return _in_worker, (self._node, self._node.settings.calls.timeout_s)

    def __enter__(self) -> "Node":
        self.start()
        return self

    def __exit__(self, kind: object = None, error: object = None, traceback: object = None) -> None:
        fail_left(error)
        self.stop()

    # -- life cycle

    def start(self) -> None:
        """Start the node on a new thread. Raises the errors of `fdn.Node.start`."""
        if self._thread is not None or self._loop is not None:
            raise Error("this node was started already; a node starts once", hint="make a new Node")
        started = threading.Event()
        self._thread = threading.Thread(target=self._run_loop, args=(started,), name="fdn-sync-node", daemon=True)
        with lending_logging_lock():
            self._thread.start()
            started.wait()
            _started.add(self)
            try:
                self._do(self._node.start)
            except BaseException:
                self._end_loop()
                raise

    def stop(self) -> None:
        """Drain, leave the cluster, and release everything. Idempotent. Ctrl-C cuts the drain short.

        In a signal handler that has interrupted the work on a queue item or an event, it only begins the stop, so that
        the work can finish.
        """
        if self._pid != os.getpid() or self._loop is None or self._loop.is_closed() or sys.is_finalizing():
            return
        if holds_logging_lock() or (self._wait_obstacle() and is_in_finalizer()):
            self._stop_on_thread()
            return
        self._check_thread()
        if is_in_signal_handler() and (holds_event() or self._has_item()):
            self._begin(self._node.stop, self._loop)
            return
        try:
            self._deferred.wait_all(self)
            self._do(self._node.stop)
        except Error:
            if not self._is_ending:  # otherwise another thread has stopped the node first
                raise
        except KeyboardInterrupt:
            with contextlib.suppress(Error, TimeoutError):
                self._do(self._node._stop_at_once, AT_ONCE_S)
            raise
        finally:
            self._end_loop()
            self._log.write()

    def _has_item(self) -> bool:
        """Return whether this thread works on a queue item, for which a drain would wait."""
        consumers = getattr(vars(self._node).get("_claim_service"), "consumers", None)
        thread = threading.get_ident()
        with contextlib.suppress(Error):  # another thread has stopped the node
            return consumers is not None and bool(self._do(lambda: resolved(consumers.is_held_by(thread))))
        return False

    def _begin(self, end: Callable[[], Coroutine[Any, Any, Any]], loop: asyncio.AbstractEventLoop) -> None:
        """Begin to stop or drain. Wait only for the queued messages, as a signal handler may end the process next."""
        self._deferred.wait_all(self)
        contextvars.Context().run(LoopCall(end).start, loop)  # the end is not the reader's own
        with contextlib.suppress(Error, TimeoutError):
            self._do(self._node._remaining.flush_sends, self.settings.stop_timeout_s)

    def _stop_on_thread(self) -> None:
        """Stop in the background, and wait for that unless the stop waits for this thread."""
        start_daemon("fdn-sync-stop", self.stop)
        while self._node._state != "stopped" and not (self._is_ending or self._wait_obstacle() or self._is_stalled()):
            time.sleep(POLL_S)

    def close(self) -> None:
        """Alias of `stop`, for `contextlib.closing`."""
        self.stop()

    # -- messaging

    @blocking_proxy
    def proxy(self, protocol: Any, name: str, **options: Unpack[_ProxyOptions]) -> Any:
        """Blocking form of `fdn.Node.proxy`.

        A type checker accepts a Protocol with plain functions and iterators. For a Protocol with `async def` methods,
        pass one method: `node.proxy(Math.add, "math")(2, 3)`.
        """
        return self._node._proxy(self, protocol, name, **options)

    @overload
    def subscribe(
        self,
        pattern: str,
        handler: Callable[..., Any] | None = None,
        *,
        payload: "TypeForm[T] | None" = None,
        policy: Literal["wait"] = "wait",
        **options: Unpack[_SubscribeOptions],
    ) -> "NodeSubscription[T, Never]": ...

    @overload
    def subscribe(
        self,
        pattern: str,
        handler: Callable[..., Any] | None = None,
        *,
        payload: "TypeForm[T] | None" = None,
        policy: str,
        **options: Unpack[_SubscribeOptions],
    ) -> "NodeSubscription[T]": ...

    @overload
    def subscribe(
        self,
        pattern: str,
        handler: Callable[..., Any] | None = None,
        *,
        payload: "TypeForm[T] | None" = None,
        policy: str = "wait",
        durable: str,
        since: "Moment | None" = None,
        backoff: Duration | None = None,
        **options: Unpack[_SubscribeOptions],
    ) -> "BlockingDurableSubscription[T]": ...

    def subscribe(
        self,
        pattern: str,
        handler: Callable[..., Any] | None = None,
        *,
        payload: "TypeForm[T] | None" = None,
        queue: str = "",
        policy: str = "wait",
        queue_max: int | None = None,
        concurrency: int = 1,
        ordered_by: OrderedBy | None = None,
        retries: int | None = None,
        timeout: Duration | None = None,
        durable: str = "",
        since: "Moment | None" = None,
        backoff: Duration | None = None,
        handler_timeout: Duration | None = None,
        latest: bool = False,
        processes: int | str = 0,
        threads: int = 0,
        memory: int | str | None = None,
        recycle_after: int | None = None,
    ) -> "NodeSubscription[T] | BlockingDurableSubscription[T]":
        """Blocking form of `fdn.Node.subscribe`. Iterate over the result, or pass `handler`.

        The handler runs for each event in turn, on its own thread, or with `concurrency` on that many threads. Its
        annotations ask for the payload, an event or `fdn.Context`. Without any, it receives each event or `Gap`. A
        function in `ordered_by` receives the handler's arguments. The handler's exceptions are logged.
        """
        check_latest(latest, is_durable=bool(durable))
        if pool := subscription_pool_limits(pattern, handler, processes, threads, None, memory, recycle_after):
            concurrency = pool.size if concurrency == 1 else min(concurrency, pool.threads or concurrency)
        pooled = None
        if processes:
            limits = subscription_pool_limits(pattern, handler, processes, 0, handler_timeout, memory, recycle_after)
            pooled, handler = self._do(lambda: self._in_processes(pattern, handler, limits, concurrency))
        else:
            handler = limited_handler(pattern, handler, handler_timeout, max(1, concurrency))
        is_durable, node = bool(durable) or since is not None or backoff is not None, self._node
        may_note = lambda: node._kernel.identity.may_note()  # noqa: E731  # the node may not have started
        bound = None
        if handler is not None and has_annotations(handler):
            bound = annotated_handler(
                pattern, handler, payload, lambda: (node.name, node.node_id), is_durable, None, may_note
            )
        if is_durable and bound is not None:
            handler, payload = bound.for_stored_events()
        options: dict[str, Any] = {"payload": payload, "queue": queue, "policy": policy, "queue_max": queue_max}
        concurrency_options: dict[str, Any] = {"concurrency": concurrency, "ordered_by": ordered_by}
        if is_durable:
            from fdn.services.streams.consumers.blocking import subscribe_node

            options |= {
                "retries": retries,
                "durable": durable,
                "since": since,
                "backoff": backoff,
                **concurrency_options,
            }
            stored = self._do(lambda: subscribe_node(self._node, pattern, handler, timeout=timeout, **options))
            if pooled is not None:
                node._pools.close_with(stored._subscription, pooled)
            return stored
        check_concurrency(handler, concurrency, ordered_by)
        valid_retries(retries)
        if bound is not None:
            options["payload"] = None
            ordered_by = bound.key_of(ordered_by, pattern)
        inner = self._do(lambda: node.subscribe(pattern, timeout=timeout, latest=latest, **options))
        if pooled is not None:
            node._pools.close_with(inner, pooled)
        live = NodeSubscription[T](self, inner)
        live._retries = retries
        if handler is not None:
            live._consume(bound or handler, retries, concurrency, event_key(ordered_by), handler_timeout is not None)
        return live

    async def _in_processes(self, pattern: str, handler: Any, limits: Any, concurrency: int) -> tuple[Any, Any]:
        """Return a handler's pool, and the blocking function that runs the handler there."""
        pooled = self._node._pooled_handler(pattern, handler, limits, concurrency)
        stub = inject(pooled.make_stub(), self._node._injected)

        def run(*arguments: Any, **keywords: Any) -> Any:
            return self._do(lambda: stub(*arguments, **keywords))

        return pooled, functools.update_wrapper(run, stub)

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
        retries: int | None = None,
        labels: Mapping[str, str] | None = None,
        weight: int = 1,
        endpoint: str = "",
        checks: Sequence[CheckSpec] = (),
        processes: int | str = 0,
        memory: int | str | None = None,
        recycle_after: int | None = None,
        timeout: Duration | None = None,
        handler_timeout: Duration | None = None,
    ) -> "BlockingNodeService":
        """Serve a class, an instance or a function under `name`. `fdn.App.service` describes the options.

        Plain functions run on `threads` threads, so they may block. Pass `threads=0` to run them on the node's loop.
        """
        options: dict[str, Any] = {"version": version, "capabilities": capabilities, "concurrency": concurrency}
        options |= {"mailbox_max": mailbox_max, "threads": threads, "retries": retries, "labels": labels}
        options |= {"processes": processes, "memory": memory, "recycle_after": recycle_after, "timeout": timeout}
        options["handler_timeout"] = handler_timeout
        # With `processes`, the default number of threads counts as not given.
        if processes and threads == _HANDLER_THREADS:
            options["threads"] = 0
        service: BlockingNodeService = call_blocking(
            self._do, self._node.serve, name, target, weight=weight, endpoint=endpoint, checks=checks, **options
        )
        return service

    @overload
    def map(
        self,
        function: Callable[..., Coroutine[Any, Any, _R]] | Callable[..., _R],
        items: Iterable[Any],
        *,
        ordered: bool = True,
        return_exceptions: Literal[False] = False,
        progress: MapProgress = False,
    ) -> Iterator[_R]: ...

    @overload
    def map(
        self,
        function: Callable[..., Any] | str,
        items: Iterable[Any],
        *,
        ordered: bool = True,
        return_exceptions: bool = False,
        progress: MapProgress = False,
    ) -> Iterator[Any]: ...

    def map(
        self,
        function: Callable[..., Any] | str,
        items: Iterable[Any],
        *,
        ordered: bool = True,
        return_exceptions: bool = False,
        progress: MapProgress = False,
    ) -> Iterator[Any]:
        """Blocking form of `fdn.Node.map`. The caller's thread reads `items`, so they may block."""
        from fdn.workers.map_run import MapRun

        self._check()
        options: dict[str, Any] = {"ordered": ordered, "return_exceptions": return_exceptions, "progress": progress}
        return InterruptibleGenerator(MapRun(self._node, function, items, **options).blocking_results(self._do))

    def once(self, name: str, work: Callable[[], bytes | str | None], **options: Unpack[_OnceOptions]) -> bytes:
        """Blocking form of `fdn.Node.once`. `work` is a plain function, and runs on a worker thread."""
        from contextvars import copy_context

        from fdn.transports.offload import offload

        return self._do(lambda: self._node.once(name, lambda: offload(copy_context().run, work), **options))

    @property
    def settings(self) -> Settings:
        """The settings in force."""
        return self._node.settings

    def config(self, section: "type[_Section]", /) -> "BlockingLiveConfig[_Section]":
        """Blocking form of `fdn.Node.config`: `node.config(Shop).set(timeout_s=3, why="slow database")`."""
        handles = SectionHandles(lambda kind: _BlockingConfig(self._do, self._node.config(kind)))
        # The first call shadows this method with the cache's look-up, so that later calls run no Python code.
        handle: BlockingLiveConfig[_Section] = vars(self).setdefault("config", handles.__getitem__)(section)
        return handle

    # -- the thread

    def _do(self, make: Callable[[], Coroutine[Any, Any, T]], timeout: float | None = None) -> T:
        """Run a coroutine on the loop, with the context of this thread, and wait for its result."""
        call = LoopCall(make)
        try:
            self._calls.add(call)  # before the check, so that the end of the loop cannot miss the call
            loop = self._check()
            if self._deferred.queued:
                self._deferred.wait_own(self)
            try:
                call.start(loop)
                self._wait(call, timeout)
            except BaseException:
                call.cancel(loop)  # an interrupt or the timeout: the caller no longer waits
                raise
            return call.result()
        finally:
            self._calls.discard(call)

    def _wait(self, call: LoopCall[Any], timeout: float | None) -> None:
        if timeout is not None:
            if not call.wait(timeout):
                raise TimeoutError
        elif call.wait(POLL_S):
            return
        elif holds_logging_lock():
            was_stalled = False
            while not call.wait(POLL_S):
                is_stalled = self._node._thread in threads_in_logging()
                if is_stalled and was_stalled:
                    raise cannot_wait(LOGGING_DEADLOCK)
                was_stalled = is_stalled
        # On a task's thread, wait in slices: a timeout or a cancellation reaches it only between two blocking calls.
        elif holding_var.get() is not None:
            wait_in_slices(call.wait, math.inf)
        else:
            with lending_logging_lock():
                call.wait(None)

    def _do_unless_stopped(self, make: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run a cleanup coroutine on the loop, unless the node has stopped and so has released everything."""
        if self._pid != os.getpid() or self._loop is None or self._loop.is_closed() or sys.is_finalizing():
            return
        if self._wait_obstacle():
            LoopCall(make).start(self._loop)
            return
        try:
            self._do(make)
        except Error:
            if not self._is_ending:  # otherwise another thread has stopped the node meanwhile
                raise

    def _forward(self, name: str, method: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        """Run the asyncio method `method` for the generated blocking form `name`, on the loop if it needs that."""
        if name in _ONE_WAY_KINDS:
            return self._send(name, method, *arguments, **options)
        if name in ("flush", "drain"):
            loop = self._check()
            if name == "drain" and is_in_signal_handler() and (holds_event() or self._has_item()):
                self._begin(self._node.drain, loop)
                return DrainReport((DrainStage("events", 1, 1, 0.0),))  # the interrupted work is unfinished
            self._deferred.wait_all(self)
        if "items" in options:
            options["items"] = self._items(options["items"])
        if name in async_node.HANDLES:
            # a handle runs on the calling thread, over this object's `BlockingPort`
            return at_once(method(self, *arguments, **options))
        if name == "stream":
            return NodeStream(self, self._do(lambda: resolved(method(self._node, *arguments, **options))))
        if name in _ANY_THREAD:
            return blocking_form(self._do, method(self._node, *arguments, **options))
        return call_blocking(self._do, method, self._node, *arguments, **options)

    def _send(self, name: str, method: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        """Run `cast` or `publish`, also on a thread that must not wait for the loop."""
        target = arguments[0] if arguments else options.get("subject", options.get("target", ""))
        payload = arguments[1] if len(arguments) > 1 else options.pop("payload", ...)
        # An error must not reach the node's own code that logs, also while the node starts or stops.
        is_own_log = (
            self._pid == os.getpid() and bool(self._wait_obstacle() or self._log.current) and holds_logging_lock()
        )
        if not is_own_log:
            self._check_running()

        async def there(value: Any) -> Any:
            while is_own_log and self._node._state == "starting":  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
            return await method(self._node, *arguments[:1], *arguments[2:], payload=value, **options)

        def send(value: Any) -> Any:
            try:
                return self._do(lambda: there(value))
            except Error:
                if not is_own_log or self._can_send_own_log():  # a node cannot send the lines about its own end
                    raise

        needs_result = bool(options.get("id") is not None or options.get("durable") or options.get("confirm"))
        result = self._deferred.send(self, _ONE_WAY_KINDS[name], target, payload, send, needs_result=needs_result)
        return 0 if result is None and name == "publish" else result

    def _wait_obstacle(self) -> str:
        if (loop := asyncio._get_running_loop()) is not None and (loop is self._loop or isinstance(loop, PlaneLoop)):
            return "it runs on a node's own loop"
        if blocks_loop(self._node._thread):
            return "the node's loop waits for this constructor"
        return "the interpreter has ended its threads; use `atexit`" if sys.is_finalizing() else ""

    def _is_stalled(self) -> bool:
        return bool(threads_in_logging())

    def _can_send_own_log(self) -> bool:
        return self._node._state == "running"

    def _snapshot(self, payload: Any) -> tuple[Any, int]:
        if payload is None or payload is ...:
            return payload, 1
        identity = self._node._identity
        body = encode_value(payload, lambda: identity is not None and identity.may_note())
        return owned_parcel(body) if type(body) is Parcel else body, wire_size(body)

    @functools.cached_property
    def _port(self) -> "BlockingPort":
        from fdn.sync.port import BlockingPort

        return BlockingPort(self._do, self._node._port)

    def _check(self) -> asyncio.AbstractEventLoop:
        """Return the loop. Raise after a fork, while the node does not run, or on the loop's own thread."""
        loop = self._check_running()
        self._check_thread()
        return loop

    def _check_running(self) -> asyncio.AbstractEventLoop:
        if self._pid != os.getpid():
            raise Error("this node was made before a fork", hint="start a new one here")
        if self._loop is None or self._is_ending or self._loop.is_closed():
            raise Error(
                f"this node does not run{call_site()}",
                hint="use it inside `with fdn.sync.Node(...)`, or between start and stop",
            )
        return self._loop

    def _check_thread(self) -> None:
        if asyncio._get_running_loop() is self._loop:
            raise Error(
                "a blocking verb on the node's own loop would wait for itself",
                hint="in a handler that runs there use `fdn.Node` and `async def`, or give it threads=",
            )
        if obstacle := self._wait_obstacle():
            raise cannot_wait(obstacle)

    def _items(self, items: Iterable[Any] | AsyncIterable[Any] | None) -> Any:
        """Adapt a request stream. An iterator that may block is read on a thread, and not on the loop."""
        return (
            items
            if items is None or isinstance(items, AsyncIterable | list | tuple)
            else iterate_on_thread(iter(items))
        )

    def _run_loop(self, started: threading.Event) -> None:
        async def until_ended() -> None:
            self._loop = asyncio.get_running_loop()
            self._ended = asyncio.Event()
            started.set()
            await self._ended.wait()

        try:
            run_loop(until_ended(), RealTimeLoop if imported("freezegun.api") else None)
        finally:
            for call in self._calls.copy():
                call.end()

    def _end_loop(self) -> None:
        """End the event loop, and join its thread."""
        if self._loop is not None and self._thread is not None:
            self._is_ending = True
            with contextlib.suppress(RuntimeError):  # another thread has already ended the loop
                self._loop.call_soon_threadsafe(self._ended.set)
            self._thread.join()


class _BlockingConfig(Blocking):
    """A blocking `LiveConfig`. Reading `now` bypasses the wrapper, and a worker process can receive the object."""

    __slots__ = ("_entered", "_handle", "_run")

    def __init__(self, run: Run, handle: Any) -> None:
        super().__init__(run, handle)
        self.__dict__ = vars(handle)  # a forked worker removes `now` from it, and `__getattr__` takes over

    def __reduce__(self) -> Any:
        return self._handle.__reduce__()


@atexit.register
def _send_deferred_at_exit() -> None:
    """Wait for the deferred messages. This hook runs before that of `fdn.runtime.loops.loop_end` stops the nodes."""
    with contextlib.suppress(KeyboardInterrupt):
        for node in list(_started):
            if node._pid == os.getpid():
                node._deferred.wait_all(node)


def _in_worker(proxy: Any, timeout_s: float) -> Node:
    # resolved by name, because that subclass imports this module
    worker_node: Node = resolve("fdn.sync.worker_node:WorkerNode")(proxy, timeout_s)
    return worker_node


def _forward(node: Node, /, *arguments: Any, **options: Any) -> Any:
    return node._forward(*arguments, **options)  # looked up at each call, because a subclass overrides it


add_blocking_forms(Node, async_node.Node, _forward, of="fdn.Node", without=("aclose",))
