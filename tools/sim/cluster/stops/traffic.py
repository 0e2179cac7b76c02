"""The traffic of a seed with orderly stops: every process sends on every route, and records it in the ledger.

No request may fail. The backlogs and long calls stay within the limits of a drain, so no time limit excuses a loss.
Only the requests between the anchors outlast a drain. Both of their ends keep running, so they may not fail either.
"""

import asyncio
import collections
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from typing import Any, Final

import fdn
from fdn.scopes.background import done_within
from tools.sim.cluster.stops.ledger import Ledger, Message, Run
from tools.sim.cluster.stops.plan import ANCHOR, ANCHORS, ORDERLY, Route
from tools.sim.cluster.world import Process, Workload, World

__all__ = ("StopTraffic",)

_GROUP: Final = "workers"
_TIMEOUT_S: Final = 30.0
_SIZES: Final = {10: 200, 100_000: 5, 1_200_000: 1}  # with the weight of each; the largest travels in chunks
_ONE_WAY: Final = ("cast", "event", "group")
_BURSTS: Final = {1: 10, 4: 4, 25: 1}  # with the weight of each; the largest leaves a backlog
_WORK_S: Final = (0.0, 0.002, 0.02)
_CALL_S: Final = {0.0: 12, 0.2: 6, 4.0: 1}  # with the weight of each
_LONG_S: Final = (3.0, 14.0, 25.0)  # of a request between the anchors
_ANSWERED: Final = ("call", "stream", "upload")
_PAUSE_S: Final = 0.8  # the mean time between two bursts of one process on one route
_STORED_PAUSE_S: Final = 2.5  # for the verbs that write to disks
_ITEMS_MIN: Final = 8
_ITEMS_PER_S: Final = 4
_HOLD_S: Final = 0.1
_TTL_S: Final = 15.0
_POLL_S: Final = 0.05


class StopTraffic(Workload):
    """Each verb has the method `_send_VERB`.

    Attributes:
        services: The services and workers of each client.
    """

    NAME = ORDERLY

    def __init__(self, world: World, routes: Sequence[Route], ledger: Ledger) -> None:
        super().__init__(world)
        self.services: dict[Process, list[Any]] = collections.defaultdict(list)
        self._routes = routes
        self._ledger = ledger
        self._work_s = {route: world.rng.choice(_WORK_S) for route in routes}
        self._has_begun = asyncio.Event()
        self._ready: set[Process] = set()
        self._is_ending: dict[Process, asyncio.Event] = collections.defaultdict(asyncio.Event)
        self._senders: dict[Process, list[asyncio.Task[None]]] = {}
        self._holder: Message | None = None

    def begin(self) -> None:
        """Let the processes send."""
        self._has_begun.set()

    async def until_ready(self, process: Process) -> None:
        """Wait until a process receives on all its routes."""
        async with asyncio.timeout(_TIMEOUT_S):
            while process not in self._ready:  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)

    async def end_sending(self, process: Process) -> None:
        """Let a program finish its own requests. Its last act is a burst, so its stop begins with unsent messages."""
        self._is_ending[process].set()
        await asyncio.gather(*self._senders.get(process, ()))

    def on_flushed(self, process: Process, since: float) -> None:
        """Note that the node has confirmed the messages that a client had sent by `since`."""
        for message in self._ledger.messages:
            if message.sender == process.id and message.is_accepted and message.sent_at <= since:
                message.published_at = min(message.published_at, self.world.now)

    # -- receivers

    def declare(self, app: fdn.App, process: Process) -> None:
        for route in self._routes:
            if route.verb == "durable":
                app.stream(route.name, [route.name])
            if not route.reaches(process.name) or not route.is_shared or route.verb == "lock":
                continue
            self._ledger.receivers[route][process.id] = self.world.now
            handler = self._handler(process, route)
            if route.verb == "task":
                app.task(name=route.name)(handler)
            elif route.verb in ("group", "durable"):
                app.subscribe(route.name, **_group_of(route))(handler)
            else:
                app.service(route.name, **_concurrency_of(route))(handler)

    async def serve(self, process: Process) -> None:
        """Offer a client's services and workers."""
        client: Any = process.api
        for route in self._routes:
            if route.reaches(process.name) and route.verb in (*_ANSWERED, "cast", "task"):
                handler = self._handler(process, route)
                if route.verb == "task":
                    service = await client.work(fdn.App().task(name=route.name)(handler))
                else:
                    service = await client.serve(route.name, handler, **_concurrency_of(route))
                self.services[process].append(service)
                self._ledger.receivers[route][process.id] = self.world.now

    async def drive(self, process: Process) -> None:
        api: Any = process.api
        async with asyncio.TaskGroup() as tasks:
            if process.kind == "client":
                await self.serve(process)
            for route in self._routes:
                is_client_group = process.kind == "client" and route.verb in ("group", "durable")
                if route.verb == "watch":
                    since = (await api.kv.txn(then=[fdn.Get(route.name)])).revision + 1
                    tasks.create_task(self._watch(process, route, since))
                elif route.verb == "event" or (is_client_group and route.reaches(process.name)):
                    await api.subscribe(route.name, self._handler(process, route), **_group_of(route))
                else:
                    continue
                self._ledger.receivers[route][process.id] = self.world.now
            self._ready.add(process)
            await self._has_begun.wait()
            routes = [it for it in self._routes if it.audience != "anchors" or process.name in ANCHORS]
            self._senders[process] = [tasks.create_task(self._send_all(process, it)) for it in routes]
            if process.name == ANCHOR and any(it.verb == "lock" for it in self._routes):
                self._senders[process].append(tasks.create_task(self._hold_throughout(process)))

    def _handler(self, process: Process, route: Route) -> Callable[..., Any]:
        async def handle(body: Any, is_redelivered: bool = False) -> int:
            with self._running(process, body[0], is_redelivered):
                await asyncio.sleep(body[1])
            return int(body[0])

        async def on_member(body: Any, context: fdn.Context) -> int:
            return await handle(body, context.redelivered)

        async def on_event(event: Any) -> None:
            await handle(event.payload, event.redelivered)

        async def on_request(body: Any) -> int:
            return await handle(body)

        async def count(body: Any) -> AsyncIterator[int]:
            with self._running(process, body[0]):
                async for item in _paced_items(body[1]):
                    yield item

        async def collect(body: Any, items: AsyncIterator[int]) -> list[int]:
            with self._running(process, body[0]):
                return [it async for it in items]

        handlers: dict[str, Callable[..., Any]] = {"stream": count, "upload": collect, "task": on_request}
        if route.verb in handlers:
            return handlers[route.verb]
        if process.kind != "client":
            return on_member
        return on_request if route.verb in ("call", "cast") else on_event

    @contextlib.contextmanager
    def _running(self, process: Process, number: int, is_redelivered: bool = False) -> Iterator[None]:
        run = Run(receiver=process.id, began_at=self.world.now, is_redelivered=is_redelivered)
        self._ledger.begin(number, run)
        self.world.note(f"{process.id} begins message {number}")
        yield
        run.has_ended = process.is_alive

    async def _watch(self, process: Process, route: Route, since: int) -> None:
        changes: Any = process.api.kv.watch(route.name, since=since)
        try:
            async for change in changes:
                with self._running(process, int(change.now.value)):
                    pass
        except fdn.Error as error:
            if process.is_serving:
                self._fail(route, f"the watch of {process.id}", error)

    # -- senders

    async def _send_all(self, process: Process, route: Route) -> None:
        rng = process.rng
        is_ending = self._is_ending[process]
        is_one_way = route.verb in _ONE_WAY
        pause_s = _PAUSE_S if is_one_way or route.verb in _ANSWERED else _STORED_PAUSE_S
        while not is_ending.is_set():
            await done_within(rng.uniform(0, 2 * pause_s), is_ending.wait())
            if is_ending.is_set() and not is_one_way:
                return
            for _ in range(rng.choices([*_BURSTS], [*_BURSTS.values()])[0] if is_one_way else 1):
                await self._send(process, route)
            if is_one_way and isinstance(process.api, fdn.Client) and not is_ending.is_set() and rng.random() < 0.3:
                await self._flush(process, route)

    async def _flush(self, process: Process, route: Route) -> None:
        since = self.world.now
        try:
            await process.api.flush(_TIMEOUT_S)
        except fdn.Error as error:
            self._fail(route, f"a flush of {process.id}, begun at {since:.4f}", error, "flush")
        else:
            self.on_flushed(process, since)

    async def _send(self, process: Process, route: Route) -> None:
        world = self.world
        rng = process.rng
        message = Message(number=len(self._ledger.messages), route=route, sender=process.id, sent_at=world.now)
        self._ledger.messages.append(message)
        if isinstance(process.api, fdn.Client):
            message.via = process.api.node_name
        is_long = route.verb in (*_ANSWERED, "task")
        work_s = rng.choices([*_CALL_S], [*_CALL_S.values()])[0] if is_long else self._work_s[route]
        if route.audience == "anchors":
            work_s = rng.choice(_LONG_S)
            message.addressee = rng.choice([*self._ledger.receivers[route]]).partition("/")[0]
        size = rng.choices([*_SIZES], [*_SIZES.values()])[0] if route.verb in (*_ONE_WAY, "call") else 0
        world.note(f"{process.id} sends message {message.number} to {route.name}")
        send: Callable[[Any, Message, Any], Awaitable[None]] = getattr(self, f"_send_{route.verb}")
        try:
            await send(process.api, message, [message.number, work_s, bytes(size)])
        except fdn.Error as error:
            self._fail(route, message, error)
            return
        message.is_accepted = True
        world.acknowledged += 1
        if process.kind != "client":
            message.published_at = min(message.published_at, world.now)

    async def _send_call(self, api: Any, message: Message, body: Any) -> None:
        result = await api.call(message.target, body, timeout=_TIMEOUT_S)
        self._require(result == message.number, "stops: a call got another call's result", message)

    async def _send_stream(self, api: Any, message: Message, body: Any) -> None:
        async with api.stream(message.target, body, timeout=_TIMEOUT_S) as stream:
            items = [it async for it in stream]
        self._require(items == _items(body[1]), "stops: a stream's items differ", f"{items} of {message}")

    async def _send_upload(self, api: Any, message: Message, body: Any) -> None:
        items = await api.call(message.target, body, items=_paced_items(body[1]), timeout=_TIMEOUT_S)
        self._require(items == _items(body[1]), "stops: a request stream's items differ", f"{items} of {message}")

    async def _send_cast(self, api: Any, message: Message, body: Any) -> None:
        await api.cast(message.route.name, body, delivery=message.route.delivery)

    async def _send_event(self, api: Any, message: Message, body: Any) -> None:
        await api.publish(message.route.name, body, delivery=message.route.delivery)

    _send_group = _send_event

    async def _send_durable(self, api: Any, message: Message, body: Any) -> None:
        await api.publish(message.route.name, body, durable=True)

    async def _send_watch(self, api: Any, message: Message, body: Any) -> None:
        await api.kv.put(message.route.name, b"%d" % message.number)

    async def _send_task(self, api: Any, message: Message, body: Any) -> None:
        result = await (await api.tasks.submit(message.route.name, [body])).result(_TIMEOUT_S)
        self._require(result == message.number, "stops: a task has another task's result", message)

    async def _send_lock(self, api: Any, message: Message, body: Any) -> None:
        async with self._holding(api, message.route.name, message):
            self._require(self._holder is None, "stops: a lock had two holders", f"{self._holder}; {message}")
            self._holder = message
            self._ledger.begin(message.number, Run(receiver=message.sender, began_at=self.world.now, has_ended=True))
            await asyncio.sleep(_HOLD_S)
            self._holder = None

    async def _hold_throughout(self, process: Process) -> None:
        what = f"the long hold of {process.id}"
        try:
            async with self._holding(process.api, "anchor", what):
                await self._is_ending[process].wait()
        except fdn.Error as error:
            self._fail(Route("lock", "anchor"), what, error)

    @contextlib.asynccontextmanager
    async def _holding(self, api: Any, name: str, what: object) -> AsyncIterator[None]:
        lock = api.lock(name, ttl=_TTL_S)
        # A waiter that the lease of a stopped holder delays would still get the lock, so it must not wait that long.
        granted = await lock.acquire(timeout=_TTL_S * 0.9)
        hold = lock if granted is True else granted  # a client's lock is its own hold
        yield
        self._require(await hold.release(), "stops: a lock was lost before its release", what)

    def _require(self, condition: object, promise: str, what: object) -> None:
        if not condition:
            self.world.require(False, promise, f"{what}\n    {self._ledger.near(self.world.now)}")

    def _fail(self, route: Route, what: object, error: fdn.Error, verb: str = "") -> None:
        promise = f"stops: a request failed ({verb or route.verb}, {type(error).__name__})"
        self._require(False, promise, f"{route.name}: {what}\n    at {self.world.now:.4f}: {error.message}")


def _items(seconds: float) -> list[int]:
    return [*range(max(_ITEMS_MIN, round(_ITEMS_PER_S * seconds)))]


async def _paced_items(seconds: float) -> AsyncIterator[int]:
    items = _items(seconds)
    for item in items:
        yield item
        await asyncio.sleep(seconds / len(items))


def _group_of(route: Route) -> dict[str, Any]:
    return {"group": {"queue": _GROUP}, "durable": {"durable": _GROUP}}.get(route.verb, {})


def _concurrency_of(route: Route) -> dict[str, Any]:
    """Casts run one at a time, so that a burst leaves a backlog."""
    return {"concurrency": 1} if route.verb == "cast" else {}
