"""The carriers of `sim values`. Each declares its receiver for one trip, and returns the function that sends the value.

All parties run in one process, so a handler takes the value to send from its trip, and records there what it receives.
The carriers use only the documented API.
"""

import asyncio
import dataclasses
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any, Final, NamedTuple, Protocol, TypeVar

import fdn
from fdn.messages.validated_input import refusal_of
from tools.sim.values.draws import LARGE
from tools.sim.values.parties import CLASSES, NODES, PATIENCE_S
from tools.sim.values.rule import Excuse, Reading, exact, is_record
from tools.sim.values.trips import Trip

__all__ = ("CARRIERS", "Carrier", "Send")

Send = Callable[[], Awaitable[None]]
_F = TypeVar("_F", bound=Callable[..., Any])
_DEFAULT: Final = "the parameter's default"
_EVENT: Final = Reading(selects=True)
_BY_NAME: Final = Reading(is_by_name=True)
_QUICK_RETRY: Final[dict[str, Any]] = {"retries": 1, "backoff": 0.01}


class Carrier(NamedTuple):
    """A way in which a value travels, and the classes that can be at its two ends."""

    declare: Callable[[Trip], Send]
    senders: tuple[str, ...] = CLASSES
    receivers: tuple[str, ...] = CLASSES


def _annotated(function: _F, **kinds: Any) -> _F:
    """Replace the annotations of a function. `Any` leaves one out, and `returns` stands for the result."""
    function.__annotations__ = {
        "return" if name == "returns" else name: kind for name, kind in kinds.items() if kind is not Any
    }
    return function


def _typed(trip: Trip, option: str) -> dict[str, Any]:
    return {} if trip.kind is Any else {option: trip.kind}


def _may_retry(trip: Trip) -> None:
    trip.runs = trip.rng.choice((1, 2))


def _by_name_or(trip: Trip, declared: Any) -> Any:
    """Draw whether the sender addresses a task or an actor by its name, or by its declaration."""
    if trip.rng.random() < 0.6:
        return declared
    trip.expect(_BY_NAME)
    return trip.name


def _handler(trip: Trip, function: Callable[..., Any], **kinds: Any) -> Callable[..., Any]:
    """Annotate a plain function. For an asyncio receiver, draw whether to make it an `async def`."""

    async def handle(*args: Any, **options: Any) -> Any:
        return function(*args, **options)

    _annotated(function, **kinds)
    if trip.receiver.is_blocking or trip.rng.random() < 0.3:
        return function
    handle.__signature__ = inspect.signature(function)  # type: ignore[attr-defined]
    return _annotated(handle, **kinds)


def _taker(trip: Trip, has_second: bool = False) -> Callable[..., Any]:
    """Return a handler of the trip's value. Its default must not replace an explicit `None`."""

    def take(value: Any = _DEFAULT) -> None:
        trip.arrive(value)

    def take_two(value: Any = _DEFAULT, page: int = 0) -> None:
        trip.arrive(value)

    return _handler(trip, take_two if has_second else take, value=trip.kind)


def _giver(trip: Trip) -> Callable[..., Any]:
    async def give() -> Any:
        return trip.value

    return _annotated((lambda: trip.value) if trip.sender.is_blocking else give, returns=trip.kind)


def _serve_at_sender(trip: Trip, handler: Callable[..., Any]) -> None:
    trip.preparations.append(lambda: trip.sender.do(trip.sender.api.serve, trip.name, handler))


def _call(trip: Trip) -> Send:
    trip.expect(_BY_NAME)
    has_second = trip.rng.random() < 0.4
    trip.prepare("serve", trip.name, _taker(trip, has_second))
    payload = trip.rng.choice(({"value": trip.value}, [trip.value, 1])) if has_second else trip.value
    return lambda: trip.sender.do(trip.sender.api.call, trip.name, payload)


def _proxy(trip: Trip) -> Send:
    """The service may have gained a parameter that the caller's Protocol lacks."""

    class Taker(Protocol):
        async def __call__(self, value: Any = _DEFAULT) -> None: ...

    class BlockingTaker(Protocol):
        def __call__(self, value: Any = _DEFAULT) -> None: ...

    protocol = BlockingTaker if trip.sender.is_blocking else Taker
    _annotated(vars(protocol)["__call__"], value=trip.kind, returns=None)
    trip.prepare("serve", trip.name, _taker(trip, has_second=trip.rng.random() < 0.5))
    return lambda: trip.sender.do(trip.sender.api.proxy(protocol, trip.name), trip.value)


def _reply(trip: Trip) -> Send:
    trip.expect(_BY_NAME)
    _serve_at_sender(trip, _giver(trip))

    async def send() -> None:
        trip.arrive(await trip.receiver.do(trip.receiver.api.call, trip.name, **_typed(trip, "returns")))

    return send


def _reply_item(trip: Trip) -> Send:
    trip.expect(_BY_NAME)

    async def give() -> AsyncIterator[Any]:
        yield trip.value

    def give_blocking() -> Iterator[Any]:
        yield trip.value

    if trip.sender.name == "sync.Client":
        _serve_at_sender(trip, _annotated(give_blocking, returns=Iterator[trip.kind]))  # type: ignore[name-defined]
    else:
        _serve_at_sender(trip, _annotated(give, returns=AsyncIterator[trip.kind]))  # type: ignore[name-defined]

    def read_blocking() -> None:
        for item in trip.receiver.api.stream(trip.name, **_typed(trip, "returns")):
            trip.arrive(item)

    async def read() -> None:
        async for item in trip.receiver.api.stream(trip.name, **_typed(trip, "returns")):
            trip.arrive(item)

    return lambda: trip.receiver.do(read_blocking if trip.receiver.is_blocking else read)


def _request_item(trip: Trip) -> Send:
    trip.expect(_BY_NAME)

    async def take(items: AsyncIterator[Any]) -> None:
        async for item in items:
            trip.arrive(item)

    def take_blocking(items: Iterator[Any]) -> None:
        for item in items:
            trip.arrive(item)

    if trip.receiver.name == "sync.Client":
        trip.prepare("serve", trip.name, _annotated(take_blocking, items=Iterator[trip.kind]))  # type: ignore[name-defined]
    else:
        trip.prepare("serve", trip.name, _annotated(take, items=AsyncIterator[trip.kind]))  # type: ignore[name-defined]
    return lambda: trip.sender.do(trip.sender.api.call, trip.name, items=[trip.value])


def _cast(trip: Trip) -> Send:
    """A receiver's refusal shows at the sender's `flush`: a client raises it, and a node counts it."""
    trip.expect(_BY_NAME)
    trip.prepare("serve", trip.name, _taker(trip))

    async def send() -> None:
        async with trip.sender.casting:
            await trip.sender.do(trip.sender.api.cast, trip.name, trip.value)
            while not trip.arrivals:
                if await trip.sender.do(trip.sender.api.flush):
                    trip.excuses = [it._replace(path=()) for it in trip.excuses]
                    raise fdn.BadRequest("flush has counted the cast")
                await asyncio.sleep(0.01)

    return send


def _subscribe(trip: Trip, subject: str, **options: Any) -> None:
    """Without an annotation, only a handler of `fdn.Node` gets the bare payload."""
    trip.expect(_EVENT)
    _may_retry(trip)
    gets_event = trip.kind is Any and trip.receiver.name != "Node"

    def take(value: Any) -> None:
        trip.arrive(value.payload if gets_event else value)

    trip.prepare("subscribe", subject, _handler(trip, take, value=trip.kind), **options)


def _event(trip: Trip) -> Send:
    _subscribe(trip, trip.name, retries=1)
    return lambda: trip.sender.do(trip.sender.api.publish, trip.name, trip.value)


def _iterated_event(trip: Trip) -> Send:
    trip.expect(_EVENT)
    subscriptions = []

    async def subscribe() -> None:
        subscriptions.append(await trip.receiver.do(trip.receiver.api.subscribe, trip.name, **_typed(trip, "payload")))

    async def send() -> None:
        await trip.sender.do(trip.sender.api.publish, trip.name, trip.value)
        trip.arrive((await trip.receiver.first(subscriptions[0])).payload)

    trip.preparations.append(subscribe)
    return send


def _durable_event(trip: Trip) -> Send:
    _subscribe(trip, f"stored.{trip.name}", durable=trip.name, **_QUICK_RETRY)
    return lambda: trip.sender.do(trip.sender.api.publish, f"stored.{trip.name}", trip.value, durable=True)


def _replayed_event(trip: Trip) -> Send:
    trip.expect(_EVENT)
    subject = f"stored.{trip.name}"

    async def send() -> None:
        try:
            await trip.sender.do(trip.sender.api.publish, subject, trip.value, durable=True)
        finally:
            if event := await trip.receiver.first(trip.receiver.api.replay(subject, **_typed(trip, "payload"))):
                trip.arrive(event.payload)

    return send


def _read_key(trip: Trip, write: Send) -> Send:
    trip.expect(Reading(is_json=True), Reading())
    trip.forms.append(exact(trip.value))

    async def send() -> None:
        try:
            await write()
        finally:
            if await trip.receiver.do(trip.receiver.api.kv.get, trip.name) is not None:
                trip.arrive(await trip.receiver.do(trip.receiver.api.kv.get, trip.name, returns=trip.kind))

    return send


def _key(trip: Trip) -> Send:
    """`put` takes a record, and stores it as its own class."""
    if not is_record(trip.value) or type(trip.value) is not trip.kind:
        trip.value = dataclasses.make_dataclass("Row", [("content", trip.kind)])(trip.value)
        trip.source = f"Row(content: {'Any' if trip.kind is Any else 'T'} = {trip.source})"
        trip.kind = type(trip.value)
    return _read_key(trip, lambda: trip.sender.do(trip.sender.api.kv.put, trip.name, trip.value))


def _updated_key(trip: Trip) -> Send:
    trip.value = [trip.value]
    trip.kind = list[trip.kind]  # type: ignore[name-defined]
    return _read_key(
        trip, lambda: trip.sender.do(trip.sender.api.kv.update, trip.name, trip.kind, lambda _: trip.value, default=[])
    )


def _queue_item(trip: Trip) -> Send:
    """A queue holds bytes, and takes text as its UTF-8. It may refuse any other value."""
    if trip.rng.random() < 0.5:
        trip.value = trip.rng.choice((trip.source, trip.source.encode(), b"\xd4\x05\x00"))
        trip.source = repr(trip.value)
    trip.forms = [exact(trip.value.encode() if isinstance(trip.value, str) else trip.value)]
    trip.excuses = [] if type(trip.value) in (bytes, str) else [Excuse("a queue holds bytes", ())]

    async def send() -> None:
        try:
            await trip.sender.do(trip.sender.api.queue(trip.name).put, trip.value)
        finally:
            if (item := await trip.receiver.do(trip.receiver.api.queue(trip.name).try_acquire)) is not None:
                trip.arrive(item.value)
                await trip.receiver.do(item.release)

    return send


def _raiser(trip: Trip) -> tuple[Callable[[], None], Callable[[Awaitable[Any]], Awaitable[None]]]:
    """Return a handler that raises the value in an error, and a function that catches that error.

    An error arrives even if its value is refused. The refusal then shows when the receiver reads that value.
    """
    is_fact = trip.kind is Any and trip.rng.random() < 0.7
    trip.expect()
    if LARGE in trip.source:
        trip.excuses.append(Excuse("an error's values are limited to 32 KiB", ()))
    declined: Any = type(trip.name, (fdn.Conflict,), {"__annotations__": _typed(trip, "detail")})

    def fail() -> None:
        if is_fact:
            raise declined("the card was declined", detail=trip.value)
        error = declined("the card was declined")
        error.detail = trip.value
        raise error

    async def catch(request: Awaitable[Any]) -> None:
        try:
            await request
        except declined as error:
            try:
                trip.arrive(error.facts["detail"] if is_fact else error.detail)
            except (KeyError, AttributeError) as absence:
                if "has not arrived" in str(absence):
                    raise fdn.BadRequest(str(absence)) from None
                trip.arrive("nothing")

    return fail, catch


def _error(trip: Trip) -> Send:
    fail, catch = _raiser(trip)
    _serve_at_sender(trip, fail)
    return lambda: catch(trip.receiver.do(trip.receiver.api.call, trip.name))


def _task(trip: Trip, function: Callable[..., Any], *, at_sender: bool = False, **options: Any) -> Any:
    worker = trip.sender if at_sender else trip.receiver
    task = worker.app.task(name=trip.name, **options)(function)
    if not worker.is_node:
        trip.preparations.append(lambda: worker.do(worker.api.work, task))
    return task


async def _result(trip: Trip, task: Any) -> Any:
    run = await trip.receiver.do(trip.receiver.api.submit, task)
    return await trip.receiver.do(run.result, PATIENCE_S)


def _task_argument(trip: Trip) -> Send:
    _may_retry(trip)
    task = _task(trip, _taker(trip, has_second=trip.rng.random() < 0.5), **_QUICK_RETRY)
    target = _by_name_or(trip, task)

    async def send() -> None:
        run = await trip.sender.do(trip.sender.api.submit, target, trip.value)
        await trip.sender.do(run.result, PATIENCE_S)

    return send


def _task_result(trip: Trip) -> Send:
    task = _task(trip, _giver(trip), at_sender=True, retries=0)

    async def send() -> None:
        trip.arrive(await _result(trip, task))

    return send


def _task_error(trip: Trip) -> Send:
    fail, catch = _raiser(trip)
    task = _task(trip, fail, at_sender=True, retries=0)
    return lambda: catch(_result(trip, task))


def _workflow(
    trip: Trip, body: Callable[[fdn.Flow], Awaitable[None]], start: Callable[[Any], Any] | None = None
) -> Send:
    """Run a workflow at the receiver. If its first run fails on purpose, a retry replays its history."""

    async def workflow(flow: fdn.Flow) -> None:
        await body(flow)

    declared = trip.receiver.app.workflow(name=trip.name)(workflow)

    async def send() -> None:
        run = await trip.sender.do(trip.sender.api.submit, declared)
        if start is not None:
            await trip.sender.do(start, run)
        try:
            await trip.sender.do(run.result, PATIENCE_S)
        except fdn.RemoteError:
            if len(trip.arrivals) != 1 or trip.runs == 1:
                raise
            await trip.sender.do(run.retry)
            await trip.sender.do(run.result, PATIENCE_S)

    return send


def _step_argument(trip: Trip) -> Send:
    """A step runs in its workflow's process, so its argument may also stay as it is."""
    _may_retry(trip)
    trip.forms.insert(0, exact(trip.value))
    take = _taker(trip)
    return _workflow(trip, lambda flow: flow.step(take, trip.value, **_QUICK_RETRY))


def _step_result(trip: Trip) -> Send:
    _may_retry(trip)
    give = _giver(trip)

    async def body(flow: fdn.Flow) -> None:
        trip.arrive(await flow.step(give))

    return _workflow(trip, body)


def _signal(trip: Trip) -> Send:
    trip.expect(_BY_NAME)

    async def body(flow: fdn.Flow) -> None:
        try:
            value = await flow.signal("value", timeout=PATIENCE_S / 2, **_typed(trip, "type"))
        except fdn.DeadlineExceeded:
            # A wait skips a signal that does not fit. The history keeps that signal with its refusal.
            stored = (it.packed for it in flow._history.steps.values() if it.kind == "signal" and it.packed)
            if reason := next(filter(None, map(refusal_of, stored)), ""):
                raise fdn.BadRequest(reason) from None
            raise
        trip.arrive(value)

    return _workflow(trip, body, lambda run: run.signal("value", trip.value))


def _update(trip: Trip) -> Send:
    trip.expect(_BY_NAME)
    take = _taker(trip)
    return _workflow(trip, lambda flow: flow.answer("value", take), lambda run: run.update("value", trip.value))


def _actor_argument(trip: Trip) -> Send:
    class Box:
        async def take(self, value: Any = _DEFAULT) -> None:
            trip.arrive(value)

    _annotated(Box.take, value=trip.kind)
    trip.receiver.app.actor(trip.name)(Box)
    target = _by_name_or(trip, Box)
    return lambda: trip.sender.do(trip.sender.api.actor(target, "a").take, trip.value)


def _actor_result(trip: Trip) -> Send:
    class Box:
        async def give(self) -> Any:
            return trip.value

    _annotated(Box.give, returns=trip.kind)
    trip.sender.app.actor(trip.name)(Box)

    async def send() -> None:
        trip.arrive(await trip.receiver.do(trip.receiver.api.actor(Box, "a").give))

    return send


def _actor_state(trip: Trip) -> Send:
    trip.expect(Reading(is_exact=True))

    class Box:
        state: list[Any]

        async def put(self) -> None:
            self.state.append(trip.value)

        async def show(self) -> None:
            for value in self.state:
                trip.arrive(value)

    Box.__annotations__["state"] = list[trip.kind]  # type: ignore[name-defined]
    trip.receiver.app.actor(trip.name)(Box)

    async def send() -> None:
        box = trip.sender.api.actor(Box, "a")
        try:
            await trip.sender.do(box.put)
        finally:
            await trip.sender.do(trip.sender.api.actors.stop, Box, "a")
            await trip.sender.do(box.show)

    return send


CARRIERS: Final = {
    "call": Carrier(_call),
    "proxy": Carrier(_proxy),
    "reply": Carrier(_reply),
    "reply_item": Carrier(_reply_item),
    "request_item": Carrier(_request_item),
    "cast": Carrier(_cast),
    "event": Carrier(_event),
    "iterated_event": Carrier(_iterated_event),
    "durable_event": Carrier(_durable_event),
    "replayed_event": Carrier(_replayed_event),
    "key": Carrier(_key),
    "updated_key": Carrier(_updated_key),
    "queue_item": Carrier(_queue_item),
    "error": Carrier(_error),
    "task_argument": Carrier(_task_argument),
    "task_result": Carrier(_task_result),
    "task_error": Carrier(_task_error),
    "step_argument": Carrier(_step_argument, receivers=NODES),
    "step_result": Carrier(_step_result, receivers=NODES),
    "signal": Carrier(_signal, receivers=NODES),
    "update": Carrier(_update, receivers=NODES),
    "actor_argument": Carrier(_actor_argument, receivers=NODES),
    "actor_result": Carrier(_actor_result, senders=NODES),
    "actor_state": Carrier(_actor_state, receivers=NODES),
}
