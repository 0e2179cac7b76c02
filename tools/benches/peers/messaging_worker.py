"""The loads and processes of `bench nats`. Every library runs the same loops and handlers, with its defaults.

The roles are `hub`, `receiver`, `listener` and `sender`. The receiver has the handlers, and the listener has further
subscriptions. A NATS worker runs in an environment without fdn, so each library is imported where it is used. With
`--against`, `tools` is that of an earlier commit, so this file holds all that the loads need.
"""

import asyncio
import functools
import importlib
import itertools
import mmap
import random
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
import pydantic

from tools.benches.peers.lines import Answer, arguments, serve_on_loop

__all__ = ("COUNTS_BYTES", "LOADS", "RECEIVERS", "MessageLoad", "main")

RECEIVERS: Final = ("receiver", "listener")
COUNTS_BYTES: Final = 8 * len(RECEIVERS)  # the size of the file in which the receivers count
_TIMEOUT_S: Final = 30.0
_POLL_S: Final = 0.001
_NAMES: Final = 1000  # rotating subjects, and keys


class _Shipment(msgspec.Struct):
    number: int = 48_213_977
    customer: int = 310_442
    name: str = "Maria Lindqvist"
    email: str = "maria@example.org"
    street: str = "Storgatan 14"
    city: str = "Uppsala"
    country: str = "SE"
    carrier: str = "postal service"
    status: str = "packed"
    currency: str = "EUR"
    parcels: int = 2
    grams: int = 3150
    ordered_at: int = 1_790_000_000
    packed_at: int = 1_790_003_600
    price: float = 129.95
    tax: float = 25.99
    postage: float = 4.5
    articles: list[str] = msgspec.field(default_factory=lambda: ["lamp", "cable", "bulb"])
    is_express: bool = False
    is_insured: bool = True


def _as_model(struct: msgspec.Struct) -> pydantic.BaseModel:
    """Return a model with the same fields. As in most models, some keep their defaults: here the flags."""
    values = msgspec.structs.asdict(struct)
    given = {name: value for name, value in values.items() if not isinstance(value, bool)}
    fields: dict[str, Any] = {
        it.name: (it.type, ... if it.name in given else it.default) for it in msgspec.structs.fields(struct)
    }
    model: type[pydantic.BaseModel] = pydantic.create_model("ShipmentModel", **fields)
    return model(**given)


_STRUCT: Final = _Shipment()
_MODEL: Final = _as_model(_STRUCT)


class _Sender(NamedTuple):
    """One library's ways to send, with the parameters of fdn's."""

    call: Callable[..., Awaitable[Any]]
    cast: Callable[..., Awaitable[Any]]
    publish: Callable[..., Awaitable[Any]]
    publish_traced: Callable[..., Awaitable[Any]]


class MessageLoad(NamedTuple):
    """One kind of traffic. The load's name is that of its service, or the first token of its subjects.

    Attributes:
        send: Sends one message, given the sender, the payload and a number that never repeats.
        is_call: Whether a service returns the payload. Otherwise a handler counts the message.
        batch: The calls in flight, or the other messages of one burst.
        subscriptions: The number of subscriptions of each of `RECEIVERS`. A load with none goes to a service.
        queue: The queue group of the subscriptions.
    """

    title: str
    send: Callable[[_Sender, Any, int], Awaitable[Any]]
    payload: Any = bytes(100)
    is_call: bool = False
    batch: int = 500
    subscriptions: tuple[int, int] = (1, 0)
    queue: str = ""


_calls: Final = functools.partial(MessageLoad, is_call=True, batch=256, subscriptions=(0, 0))

LOADS: Final[Mapping[str, MessageLoad]] = {
    "events_typical": MessageLoad(
        "events: 1,000 subjects, a Struct and a header",
        lambda by, value, n: by.publish(f"events_typical.shop{n % _NAMES}", value, headers={"request": f"r{n}"}),
        _STRUCT,
    ),
    "events_model": MessageLoad(
        "events: a pydantic model", lambda by, value, n: by.publish("events_model.packed", value), _MODEL
    ),
    "events_ids": MessageLoad(
        "events: a new id in each subject", lambda by, value, n: by.publish(f"events_ids.{n}.packed", value)
    ),
    "events_trace": MessageLoad(
        "events: each in a new trace", lambda by, value, n: by.publish_traced("events_trace.packed", value)
    ),
    "events_group": MessageLoad(
        "events: a queue group of 2",
        lambda by, value, n: by.publish("events_group.packed", value),
        subscriptions=(1, 1),
        queue="packers",
    ),
    "events_fanout": MessageLoad(
        "events: 8 subscribers", lambda by, value, n: by.publish("events_fanout.packed", value), subscriptions=(4, 4)
    ),
    "events_10kb": MessageLoad(
        "events: 10 KB",
        lambda by, value, n: by.publish("events_10kb.packed", value),
        random.randbytes(10_000),
        batch=100,
    ),
    "events": MessageLoad("events: plain", lambda by, value, n: by.publish("events.packed", value)),
    "casts": MessageLoad("casts: plain", lambda by, value, n: by.cast("casts", value), subscriptions=(0, 0)),
    "calls_struct": _calls(
        "calls: a Struct", lambda by, value, n: by.call("calls_struct", value, returns=type(value)), _STRUCT
    ),
    "calls_model": _calls(
        "calls: a pydantic model", lambda by, value, n: by.call("calls_model", value, returns=type(value)), _MODEL
    ),
    "calls_key": _calls("calls: 1,000 keys", lambda by, value, n: by.call("calls_key", value, key=f"k{n % _NAMES}")),
    "calls_retry": _calls("calls: retries allowed", lambda by, value, n: by.call("calls_retry", value, retry=3)),
    "calls": _calls("calls: plain", lambda by, value, n: by.call("calls", value)),
    "calls_lone": _calls("calls: one at a time", lambda by, value, n: by.call("calls_lone", value), batch=1),
}


# -- the sender


async def _keep_calling(load: MessageLoad, sender: _Sender, numbers: Iterator[int], ends_at: float) -> int:
    """Keep the load's calls in flight, and return how many were made."""

    async def call_in_turn() -> int:
        send, payload, calls = load.send, load.payload, 0
        while time.perf_counter() < ends_at:
            await send(sender, payload, next(numbers))
            calls += 1
        return calls

    return sum(await asyncio.gather(*(call_in_turn() for _ in range(load.batch))))


async def _send_bursts(
    load: MessageLoad, sender: _Sender, numbers: Iterator[int], ends_at: float, counts: memoryview
) -> int:
    """Send each burst while the receivers handle the previous one. Return the number of messages, once handled."""
    send, payload, sent = load.send, load.payload, 0
    runs = 1 if load.queue else sum(load.subscriptions) or 1  # of handlers, for each message
    before = sum(counts)

    async def wait_until_handled(messages: int) -> None:
        async with asyncio.timeout(_TIMEOUT_S):  # a lost message fails the run
            await asyncio.sleep(0)  # lets the burst leave
            while sum(counts) < before + runs * messages:  # noqa: ASYNC110 - other processes count
                await asyncio.sleep(_POLL_S)

    while time.perf_counter() < ends_at:
        for number in itertools.islice(numbers, load.batch):
            await send(sender, payload, number)
        await wait_until_handled(sent)
        sent += load.batch
    await wait_until_handled(sent)
    return sent


async def _serve_turns(sender: _Sender, counts: memoryview) -> None:
    numbers = itertools.count()

    async def turn(name: str, seconds: float) -> Answer:
        load, began = LOADS[name], time.perf_counter()
        if load.is_call:
            messages = await _keep_calling(load, sender, numbers, began + seconds)
        else:
            messages = await _send_bursts(load, sender, numbers, began + seconds, counts)
        return {"messages": messages, "per_s": messages / (time.perf_counter() - began)}

    await serve_on_loop({}, {"turn": turn})


# -- fdn


def _fdn_handler(load: MessageLoad, counts: memoryview, slot: int) -> Callable[[Any], Awaitable[Any]]:
    async def echo(value: Any) -> Any:
        return value

    async def count(value: Any) -> None:
        counts[slot] += 1

    handler = echo if load.is_call else count
    handler.__annotations__["value"] = type(load.payload)  # fdn decodes by the annotation
    return handler


async def _fdn(role: str, counts: memoryview, join: str, bind: str) -> None:
    """Run a member that listens at `bind`, or a client if `bind` is empty."""
    import fdn

    side: Any = fdn.Node(name=role, bind=bind, join=[join] if join else []) if bind else fdn.Client(join)

    async def serve(name: str, handler: Callable[[Any], Awaitable[Any]]) -> None:
        serving = side.serve(name, handler)
        if not bind:
            await serving

    async def publish_traced(subject: str, value: Any) -> None:
        with fdn.trace():
            await side.publish(subject, value)

    async with side:
        if role == "sender":
            for receiver in RECEIVERS:  # an event is lost until its subscription is known here
                await side.call(f"ready.{receiver}", b"", timeout=_TIMEOUT_S)
            await _serve_turns(_Sender(side.call, side.cast, side.publish, publish_traced), counts)
            return
        if role in RECEIVERS:
            slot = RECEIVERS.index(role)
            for name, load in LOADS.items():
                handler = _fdn_handler(load, counts, slot)
                for _ in range(load.subscriptions[slot]):
                    await side.subscribe(f"{name}.>", handler, queue=load.queue)
                if role == "receiver" and not any(load.subscriptions):
                    await serve(name, handler)
            await serve(f"ready.{role}", _fdn_handler(LOADS["calls"], counts, slot))
        await serve_on_loop({"endpoint": side.endpoint}, {})


# -- NATS

_ENCODERS: Final[Mapping[type, Callable[[Any], bytes]]] = {
    bytes: bytes,
    _Shipment: msgspec.msgpack.Encoder().encode,
    type(_MODEL): type(_MODEL).__pydantic_serializer__.to_json,
}
_DECODERS: Final[Mapping[type, Callable[[bytes], Any]]] = {
    bytes: bytes,
    _Shipment: msgspec.msgpack.Decoder(_Shipment).decode,
    type(_MODEL): type(_MODEL).model_validate_json,
}


def _nats_sender(client: Any) -> _Sender:
    """Give a NATS client the options of fdn, as its users would write them."""

    def publish(subject: str, value: Any, headers: dict[str, str] | None = None) -> Any:
        return client.publish(subject, _ENCODERS[type(value)](value), headers=headers)

    def publish_traced(subject: str, value: Any) -> Any:
        parent = f"00-{random.getrandbits(128):032x}-{random.getrandbits(64):016x}-01"
        return publish(subject, value, {"traceparent": parent})

    async def call(name: str, value: Any, returns: type = bytes, key: str = "", retry: int = 0) -> Any:
        subject, data = f"{name}.{key}" if key else name, _ENCODERS[type(value)](value)
        while True:
            try:
                return _DECODERS[returns]((await client.request(subject, data, timeout=_TIMEOUT_S)).data)
            except TimeoutError:
                if (retry := retry - 1) < 0:
                    raise

    return _Sender(call, publish, publish, publish_traced)


def _nats_handler(load: MessageLoad, client: Any, counts: memoryview, slot: int) -> Callable[[Any], Awaitable[None]]:
    encode, decode = _ENCODERS[type(load.payload)], _DECODERS[type(load.payload)]

    async def echo(message: Any) -> None:
        await client.publish(message.reply, encode(decode(message.data)))

    async def count(message: Any) -> None:
        decode(message.data)
        counts[slot] += 1

    return echo if load.is_call else count


async def _nats(role: str, counts: memoryview, server: str, library: str) -> None:
    """Run a client of nats-py or nats-core."""
    is_core = library == "nats-core"
    client = await importlib.import_module("nats.client" if is_core else "nats").connect(server)
    readers = []

    async def read(subscription: Any, handler: Callable[[Any], Awaitable[None]]) -> None:
        async for message in subscription:
            await handler(message)

    async def subscribe(subject: str, handler: Callable[[Any], Awaitable[None]], queue: str = "") -> None:
        if is_core:  # it has no `async def` callbacks
            readers.append(asyncio.create_task(read(await client.subscribe(subject, queue=queue), handler)))
        else:
            await client.subscribe(subject, queue=queue, cb=handler)

    if role == "sender":
        await _serve_turns(_nats_sender(client), counts)
    else:
        slot = RECEIVERS.index(role)
        for name, load in LOADS.items():
            handler = _nats_handler(load, client, counts, slot)
            for _ in range(load.subscriptions[slot]):
                await subscribe(f"{name}.>", handler, load.queue)
            if role == "receiver" and not any(load.subscriptions):
                await subscribe(name, handler)
                await subscribe(f"{name}.*", handler)  # with a key
        await client.flush()  # waits until the server has the subscriptions
        await serve_on_loop({}, {})
    await client.close()


def main() -> None:
    """Run the role that the command line names. A NATS worker has the argument `server`."""
    role, given = arguments()
    if given.pop("is_tuned", False):
        from fdn.hosting.process_tuning import settle_process

        settle_process()  # the client's node stands for `fdn node run`, which does so too
    # The receivers count in shared memory, so that counting costs every library the same.
    with Path(given.pop("counts")).open("r+b") as file:
        counts = memoryview(mmap.mmap(file.fileno(), COUNTS_BYTES)).cast("q")
    asyncio.run(_nats(role, counts, **given) if "server" in given else _fdn(role, counts, **given))


if __name__ == "__main__":
    main()
