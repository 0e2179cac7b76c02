"""The asyncio driver of the thin client.

It watches the sockets' descriptors with the running loop; `asyncio` itself is imported when a client is used, so that
importing this costs a script nothing.
"""

import atexit
import contextlib
import os
import time
import weakref
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

from fdn.client.agreement import AgreeingDriver
from fdn.client.core import Run, Stop
from fdn.client.driver import converter
from fdn.client.inbox import ClientEvent
from fdn.client.pending import Pending
from fdn.client.scopes import handling, meta_of, remaining_s, within_deadline
from fdn.client.serving import Job
from fdn.client.signals import Wait
from fdn.client.streams import ClientService, ClientStream, ClientSubscription, end_task
from fdn.client.verbs import END, FOREVER, Steps
from fdn.client.wires import Wires
from fdn.durations import Duration
from fdn.errors import ConfigError, Error, may_have_run, raised_by_handler
from fdn.messages.rerun_pauses import valid_retries

if TYPE_CHECKING:
    import asyncio

    from fdn.calls.retry import Retry
    from fdn.client.claims import ClaimSteps
    from fdn.client.handlers import Handler
    from fdn.client.held import ClientClaim

__all__ = ("Client", "ClientService")

T = TypeVar("T")
_open: "weakref.WeakSet[Client]" = weakref.WeakSet()


class Client(AgreeingDriver["ClientClaim"]):
    """A client of a cluster, on asyncio: it joins nothing and binds nothing.

    ```python
    async with fdn.Client("tcp://127.0.0.1:7400") as client:
        assert await client.call("math.add", [2, 3]) == 5
    ```

    It talks to one node. When that is lost, it goes on at another: a seed, or a member that the node told of. Calls
    that were under way then fail with `Unreachable`, unless `retry=` was given; new ones wait for the next node, within
    their timeout. Subscriptions and services are made again, and the next event tells with `missed` of -1 that some may
    be missing. It is for tasks of one event loop.

    Args:
        *seeds: Coordination endpoints of nodes, `tcp://HOST:PORT` (their base ports), tried in this order.
        cluster: The cluster's name.
        timeout: Seconds for the handshake, and for verbs that are given no timeout.
        reconnect: Whether to go on when the node is lost. Without, everything fails at once; the next verb dials the
            seeds again.
        key_file: Our secret key (`fdn keys issue`), for a cluster that has keys; who may be talked to is read from
            `authorized` beside it.

    Attributes:
        id: This client's id.
    """

    def __init__(
        self,
        *seeds: str,
        cluster: str = "fdn",
        timeout: Duration = 5.0,
        reconnect: bool = True,
        key_file: str = "",
    ) -> None:
        super().__init__(seeds, cluster, timeout, reconnect, key_file)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._jobs: dict[Job, asyncio.Task[None]] = {}
        self._background: set[asyncio.Task[None]] = set()
        self._is_pumping = False
        self._closing = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at: float | None = None
        self._soon: asyncio.Handle | None = None
        self._wires = Wires(
            self._core,
            time.monotonic,
            watch=self._watch,
            unwatch=self._unwatch,
            run=self._run,
            stop=self._stop,
            keys=self._keys,
        )

    async def __aenter__(self) -> "Client":
        await self.connect()
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    async def connect(self) -> None:
        """Say HELLO to the first seed that answers. Idempotent; every other verb does it too.

        Raises:
            Unreachable: None answers. Names them, and why.
            ConfigError: They belong to another cluster, or an address is none.
            VersionMismatch: There is no common version of the protocol.
        """
        await self._do(self._verbs.connect())

    async def close(self) -> None:
        """Send what is to be sent, say goodbye and close. Idempotent; a verb after it dials anew."""
        if self._loop is None or self._pid != os.getpid():
            return
        try:
            await self._do(self._verbs.drain())
        finally:  # also when it is cancelled
            await self._end()

    async def aclose(self) -> None:
        """Alias of `close`, for `contextlib.aclosing`."""
        await self.close()

    async def _end(self) -> None:
        """Give everything up, and say goodbye."""
        tasks = list(self._jobs.values())
        self._verbs.closed = True
        self._core.close()
        self._closing = True  # what goes out now is waited for below
        self._pump_all()
        self._closing = False
        for task in tasks:
            task.cancel()
        import asyncio

        await asyncio.gather(*tasks, return_exceptions=True)
        context = self._wires.release()
        if context is not None:
            await _terminate(self._loop or asyncio.get_running_loop(), context)
        _open.discard(self)
        self._loop = None

    # -- verbs

    async def call(
        self,
        target: str,
        payload: Any = None,
        *,
        items: Iterable[Any] | AsyncIterable[Any] | None = None,
        timeout: Duration | None = None,
        headers: Mapping[str, str] | None = None,
        retry: "Retry | int | None" = None,
        channel: str = "data",
        key: str | bytes | None = None,
        priority: int = 0,
        match: str | None = None,
        returns: Any = None,
    ) -> Any:
        """Call `service.method` somewhere in the cluster, or `fdn.*` of the node itself on the coordination channel.

        Args:
            target: As in `Node.call`.
            payload: Anything MessagePack holds, a dataclass or a Struct.
            items: The request stream, for a handler that takes one; not together with `retry`.
            timeout: Seconds for everything.
            headers: Baggage, for the handler and everything that it calls.
            retry: Further tries after errors that may pass, a lost node among them; the call may then run twice.
            channel: `data` for services, `coordination` for the node itself, which answers there even while its user's
                code is stuck.
            key: As in `Node.cast`: from the node on; up to it everything is in order.
            priority: As in `Node.cast`; likewise.

        Returns:
            The result, in plain values.

        Raises:
            Error: What the handler or the cluster answered.
            DeadlineExceeded: No answer in time; the work is cancelled over there.
            Unreachable: The node was lost meanwhile, and no other found in time. Its fact `maybe_carried_out` tells
                whether the call had been sent.
        """
        convert = None if returns is None else converter(returns)
        wishes = meta_of(key, priority, match)
        if channel == "data":
            timeout = within_deadline(target, timeout, self._verbs.timeout_s)
        if items is None:
            result = await self._do(
                self._verbs.call(
                    target, payload, timeout=timeout, headers=headers, retry=retry, channel=channel, wishes=wishes
                )
            )
            return result if convert is None else convert(result)
        pending = await self._do(
            self._verbs.open(
                target,
                payload,
                timeout=timeout,
                headers=headers,
                streams_reply=False,
                streams_request=True,
                wishes=wishes,
            )
        )
        feed = self._feed(pending, items)
        try:
            result = await self._do(self._verbs.answer(pending))
            return result if convert is None else convert(result)
        finally:
            await end_task(feed)
            self._forget(pending)

    def stream(
        self,
        target: str,
        payload: Any = None,
        *,
        items: Iterable[Any] | AsyncIterable[Any] | None = None,
        timeout: Duration | None = None,
        headers: Mapping[str, str] | None = None,
        key: str | bytes | None = None,
        priority: int = 0,
        match: str | None = None,
        returns: Any = None,
    ) -> "ClientStream":
        """Call a handler that answers with a stream: `async for item in client.stream(...)`.

        Args:
            target: As in `call`.
            payload: As in `call`.
            items: The request stream, for a handler that takes one.
            timeout: The longest silence before an item, in seconds.
            headers: As in `call`.
            key: As in `call`.
            priority: As in `call`.
        """
        opening = self._verbs.open(
            target,
            payload,
            timeout=timeout,
            headers=headers,
            streams_reply=True,
            streams_request=items is not None,
            wishes=meta_of(key, priority, match),
            whole=remaining_s(target),
        )
        return ClientStream(self, opening, items, timeout, None if returns is None else converter(returns), target)

    async def cast(
        self,
        target: str,
        payload: Any = None,
        *,
        headers: Mapping[str, str] | None = None,
        key: str | bytes | None = None,
        priority: int = 0,
        match: str | None = None,
    ) -> None:
        """Send without waiting for an answer; at most once, in order."""
        await self._do(self._verbs.cast(target, payload, headers, meta_of(key, priority, match)))

    async def publish(
        self,
        subject: str,
        payload: Any = None,
        *,
        headers: Mapping[str, str] | None = None,
        key: str | bytes | None = None,
        priority: int = 0,
        delivery: str | None = None,
    ) -> None:
        """Publish to everybody in the cluster who wants the subject; at most once, in order. See `flush`.

        With `delivery="at_least_once"` or `"effectively_once"` it returns when a node has taken the event over: from
        then on that node sees to it, as long as it lives. When the connection is lost before, it is sent to the next
        node; with `effectively_once` it is handed over once even so. See docs/explanation/delivery.md.

        Raises:
            BadRequest: The subject is none, or the payload cannot be sent.
            DeadlineExceeded: The node took nothing in time; with `delivery`: none has said in time that it has it.
            Overloaded: With `delivery`: the node keeps too much already.
        """
        wishes = meta_of(key, priority)
        if delivery is not None:
            await self._do(self._verbs.publish_surely(subject, payload, headers, wishes, delivery))
            return
        await self._do(self._verbs.publish(subject, payload, headers, wishes))

    async def flush(self, timeout: Duration | None = None) -> None:
        """Return when the node has received all that was published here.

        Raises:
            Unreachable: The node was lost since the last flush, and maybe some of the events with it.
            Denied: This client may not publish, or cast, something that it has sent since.
        """
        await self._do(self._verbs.flush(timeout))

    async def subscribe(
        self,
        pattern: str,
        handler: Callable[[ClientEvent], Any] | None = None,
        *,
        payload: Any = None,
        queue: str = "",
        retries: int = 0,
        timeout: Duration | None = None,
    ) -> "ClientSubscription":
        """Get the events of a subject, or of all that match a pattern: `async for event in subscription`.

        What this client is too slow to read is dropped, the oldest first, and counted in the next event's `missed`.

        Args:
            pattern: `*` stands for one token, `>` at the end for the rest.
            handler: Called with each event, one after the other, instead of iterating; a `def` or an `async def`. What
                it raises is logged.
            queue: A queue group: one member of it in the whole cluster gets each event.
            retries: How often a handler that raises runs again, after pauses that double from 0.1 s to 5 s.
            timeout: Seconds to wait until the members know of it; None takes the node's setting.

        Raises:
            ConfigError: The pattern or the group is not possible.
            Overloaded: The node has too many subscriptions.
        """
        valid_retries(retries, handler)
        convert = None if payload is None else converter(payload)
        inbox = await self._do(self._verbs.subscribe(pattern, queue, timeout))
        return ClientSubscription(self, inbox, handler, retries, convert)

    async def serve(
        self,
        name: str,
        handler: Callable[..., Any],
        *,
        version: str = "",
        capabilities: Collection[str] = (),
        concurrency: int = 64,
    ) -> "ClientService":
        """Serve a name to the whole cluster; the node offers it in this client's stead.

        Args:
            name: `service.method`, or a plain name.
            handler: A `def`, an `async def` or an async generator, which answers with a stream; its arguments as in
                `fdn.client.handlers.Handler`.
            version: The service's own.
            capabilities: Labels.
            concurrency: Calls under way at once; further ones wait.

        Raises:
            ConfigError: It cannot be served.
            Conflict: This client serves it already.
        """
        from fdn.client.handlers import Handler

        bound = Handler(name, handler)
        if bound.takes_items and not bound.is_async:
            raise ConfigError(f"handler {name} takes a stream", hint="make it an `async def` with an AsyncIterator")
        service = await self._do(
            self._verbs.serve(
                name,
                version=version,
                capabilities=capabilities,
                concurrency=concurrency,
                takes_items=bound.takes_items,
                handler=bound,
            )
        )
        return ClientService(self, service)

    async def ping(self, channel: str = "data", timeout: Duration | None = None) -> float:
        """Round trip to the node on one channel, in seconds."""
        return await self._do(self._verbs.ping(channel, timeout))

    # -- the driver

    def _held(self, steps: "ClaimSteps", timeout: Duration | None) -> "ClientClaim":
        from fdn.client.held import ClientClaim

        return ClientClaim(self, steps, timeout)

    def _spawn(self, steps: Steps[None]) -> None:
        task = self._bind().create_task(self._do(steps), name="fdn-lock")
        self._background.add(task)
        task.add_done_callback(self._background.discard)

    async def _do(self, steps: Steps[T]) -> T:
        """Run a verb to its end."""
        loop = self._bind()
        try:
            while True:
                await self._wait(loop, next(steps))
        except StopIteration as done:
            result: T = done.value
            return result
        finally:
            steps.close()
            self._pump_soon()

    async def _wait(self, loop: "asyncio.AbstractEventLoop", wait: Wait) -> None:
        """Send what is to be sent, and return when the signal fires, or the time has come."""
        future = loop.create_future()

        def wake() -> None:
            if not future.done():
                future.set_result(None)

        timer = None if wait.until == FOREVER else loop.call_later(max(0.0, wait.until - time.monotonic()), wake)
        wait.signal.add(wake)  # before sending, which may make it fire
        self._pump_soon()
        try:
            await future
        finally:
            wait.signal.discard(wake)
            if timer is not None:
                timer.cancel()

    def _now(self, act: Callable[..., T], *arguments: Any) -> T:
        """What needs no waiting."""
        try:
            return act(*arguments)
        finally:
            self._pump_soon()

    def _bind(self) -> "asyncio.AbstractEventLoop":
        import asyncio

        if self._pid != os.getpid():
            raise Error("this client was made before a fork", hint="make a new one in the child")
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            if self._loop is not None:
                raise Error("this client belongs to another event loop", hint="make one for each loop")
            self._loop = loop
            _open.add(self)
        return loop

    def _pump_soon(self) -> None:
        """The first of an idle period goes out at once; what follows within the same pass of the loop, as one batch."""
        if self._soon is None and self._loop is not None and not self._loop.is_closed():
            self._soon = self._loop.call_soon(self._push_again)
            self._pump(self._wires.push)

    def _push_again(self) -> None:
        self._soon = None
        self._pump(self._wires.push)

    def _pump_all(self) -> None:
        self._pump(self._wires.pump)

    def _pump(self, pump: Callable[[], bool]) -> None:
        if self._is_pumping or self._loop is None:
            return
        self._is_pumping = True
        try:
            more = pump()
        finally:
            self._is_pumping = False
        if more:
            self._loop.call_soon(self._pump_all)
        if self._wires.is_idle and not self._closing:
            context = self._wires.release()
            if context is not None:  # nobody was reached, or the node is gone for good: keep nothing
                _terminate(self._loop, context)
        deadline = self._core.next_deadline()
        if deadline != self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer, self._timer_at = None, deadline
            if deadline is not None:
                self._timer = self._loop.call_later(max(0.0, deadline - time.monotonic()), self._on_time)

    def _on_time(self) -> None:
        self._timer_at = None
        self._pump_all()

    def _watch(self, descriptor: int) -> None:
        assert self._loop is not None
        self._loop.add_reader(descriptor, self._pump_all)

    def _unwatch(self, descriptor: int) -> None:
        if self._loop is not None and not self._loop.is_closed():
            self._loop.remove_reader(descriptor)

    # -- handlers

    def _run(self, effect: Run) -> None:
        assert self._loop is not None
        job = effect.job
        handler: Handler = job.service.handler
        if handler.is_async or handler.is_generator:
            with handling(job.meta, job.deadline_at):
                task = self._loop.create_task(self._serve(handler, job), name=f"fdn-client-{job.service.name}")
            self._jobs[job] = task
            task.add_done_callback(lambda _: self._on_done(job))
            return
        try:
            with handling(job.meta, job.deadline_at):
                answer = handler.call(job, None)
        except BaseException as error:
            self._core.fail(job, self._failure(error), time.monotonic())
        else:
            self._core.reply(job, answer, time.monotonic())

    def _on_done(self, job: Job) -> None:
        self._jobs.pop(job, None)
        # For one that was cancelled before its first step; to any other it is no news.
        self._now(self._core.fail, job, Error("the handler was cancelled"), time.monotonic())

    def _stop(self, effect: Stop) -> None:
        task = self._jobs.get(effect.job)
        if task is not None:
            task.cancel()

    async def _serve(self, handler: "Handler", job: Job) -> None:
        try:
            answer = handler.call(job, self._requests(job) if handler.takes_items else None)
            if handler.is_generator:
                await self._serve_items(job, answer)
                self._now(self._core.end_reply, job, time.monotonic())
            else:
                self._now(self._core.reply, job, await answer, time.monotonic())
        except BaseException as error:
            self._now(self._core.fail, job, self._failure(error), time.monotonic())

    def _failure(self, error: BaseException) -> BaseException:
        """Return what a handler raised, as its caller should see it. Raise what is meant for the task or process."""
        from fdn.exits import ends_task

        if ends_task(error):
            raise error
        return raised_by_handler(error)

    async def _serve_items(self, job: Job, generator: Any) -> None:
        try:
            async with contextlib.aclosing(_each(generator)) as each:
                async for item in each:
                    if not await self._do(self._verbs.put_reply(job, item)):
                        return
        finally:
            await _close(generator)

    async def _requests(self, job: Job) -> AsyncIterator[Any]:
        while (item := await self._do(self._verbs.next_request(job))) is not END:
            yield item

    # -- request streams

    def _feed(self, pending: Pending, items: Iterable[Any] | AsyncIterable[Any]) -> "asyncio.Task[None]":
        assert self._loop is not None
        return self._loop.create_task(self._feed_all(pending, items), name="fdn-client-items")

    async def _feed_all(self, pending: Pending, items: Iterable[Any] | AsyncIterable[Any]) -> None:
        try:
            async with contextlib.aclosing(_each(items)) as each:
                async for item in each:
                    if not await self._do(self._verbs.put_item(pending, item)):
                        return
        except Exception as error:  # of whatever produces the items: both sides hear of it
            self._now(self._core.end_items, pending, error)
            self._now(pending.fail, may_have_run(error) if isinstance(error, Error) else _failed_items(error))
        else:
            self._now(self._core.end_items, pending)

    def _forget(self, pending: Pending) -> None:
        self._now(self._verbs.forget, pending)


def _terminate(loop: "asyncio.AbstractEventLoop", context: Any) -> "asyncio.Future[None]":
    """End a ZeroMQ context on a thread, because that waits for unsent messages."""
    from fdn.transports.offload import EXECUTOR

    return loop.run_in_executor(EXECUTOR, context.term)


async def _each(items: Iterable[Any] | AsyncIterable[Any]) -> AsyncGenerator[Any, None]:
    if isinstance(items, AsyncIterable):
        async for item in items:
            yield item
    else:
        for item in items:
            yield item


async def _close(generator: Any) -> None:
    if isinstance(generator, AsyncIterable):
        await generator.aclose()  # type: ignore[attr-defined]
    else:
        generator.close()


def _failed_items(error: Exception) -> Error:
    failure = Error(f"the items could not be produced: {type(error).__name__}: {error}")
    failure.__cause__ = error
    return failure


@atexit.register
def _forsake() -> None:
    """A program ended without closing its clients: nothing may hang its exit."""
    for client in list(_open):
        if client._pid == os.getpid():
            client._loop = None
            client._wires.push()
            client._core.close()
            client._wires.push()
            client._wires.close()
