"""Adapters that give each benchmarked library the same operations: one-way, round trip, concurrent calls.

Each library is used as its makers recommend for speed. Each adapter states what its figures include: what the sender
waits for, and what the receiver is handed.
"""

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from fdn.bench import erlang as erlang_nodes
from fdn.bench.large import node_pair
from fdn.bench.plan import REPLY_TIMEOUT_S, Pair, Plan, endpoints, pairs
from fdn.bench.round_statistics import latency
from fdn.bench.worker import BenchProcess
from tools.benches.peers import servers

__all__ = ("PEERS", "Contestant", "Work", "everyone")

PEERS: Final = ("pyzmq", "pyzmq-asyncio", "erlang", "zenoh", "nats", "redis")
_FOR_EVER_S: Final = 3600.0  # a time limit that is never reached, so that the message count ends a run

Work = Callable[[int, int], dict[str, Any]]


@dataclasses.dataclass(frozen=True, slots=True)
class Contestant:
    """One way of using one library.

    Attributes:
        library: `fdn`, or a name from `PEERS`.
        awaits: What the sender waits for with each message.
        reads: What the receiver is handed.
        cast: Sends the given number of messages of that size; returns `sent`, `received`, `elapsed_s`.
        latency: Makes the given number of sequential round trips; returns `p50_us`, `p99_us`.
        calls: Makes round trips with 256 in flight; returns `calls`, `elapsed_s`.
        large: As `cast`, for large messages.
        version: The library's version, if its process reports one.
    """

    library: str
    awaits: str
    reads: str
    cast: Work | None = None
    latency: Work | None = None
    calls: Work | None = None
    large: Work | None = None
    version: str = ""


@contextlib.contextmanager
def everyone(peers: Sequence[str], python: Path | None, in_flight: int) -> Iterator[dict[str, Contestant]]:
    """Start fdn and `peers`, and yield the contestants by name. Their processes end with the block."""
    with contextlib.ExitStack() as stack:
        made = stack.enter_context(pairs(Plan()))
        nodes, raw = made["def"], made["raw"]
        large = stack.enter_context(node_pair(stack.enter_context(endpoints("tcp"))))
        found = _fdn(nodes, large, in_flight)
        unshared = stack.enter_context(node_pair(stack.enter_context(endpoints("tcp")), shared=False))
        over_tcp = _fdn(nodes, unshared, in_flight)["fdn def"].large
        found["fdn tcp"] = Contestant("fdn", "each cast singly, without shared memory", "a view", large=over_tcp)
        found["fdn spin"] = _spin(stack.enter_context(_spinning()))
        if "pyzmq" in peers:
            found["pyzmq"] = _pyzmq(raw, in_flight)
        if "pyzmq" in peers or "pyzmq-asyncio" in peers:
            found["pyzmq-asyncio"] = stack.enter_context(_pyzmq_asyncio())
        if "erlang" in peers:
            receiver, sender = stack.enter_context(erlang_nodes.pair())
            erlang = dataclasses.replace(_ERLANG, version=receiver.ready["otp"])
            found["erlang"] = _pair(erlang, Pair(receiver, sender), in_flight)
        if python is not None:
            if "zenoh" in peers:
                found["zenoh"] = _pair(_ZENOH, stack.enter_context(_zenoh(python)), in_flight)
            if "nats" in peers:
                url = stack.enter_context(servers.nats(python.with_name("nats-server")))
                found["nats"] = _pair(_NATS, stack.enter_context(_workers(python, "nats", server=url)), in_flight)
            if "redis" in peers:
                port = stack.enter_context(servers.redis())
                found["redis"] = _pair(_REDIS, stack.enter_context(_workers(python, "redis", port=port)), in_flight)
        yield found


def _fdn(nodes: Pair, large: Pair, in_flight: int) -> dict[str, Contestant]:
    def work(handler: str) -> Mapping[str, Any]:
        def ask(order: str, **more: Any) -> Work:
            def do(size: int, count: int) -> dict[str, Any]:
                amount = {"size": size, "count": count, "seconds": _FOR_EVER_S}
                return nodes.sender.request(order, REPLY_TIMEOUT_S, handler=handler, **amount, **more)

            return do

        return {"cast": ask("cast"), "latency": ask("latency"), "calls": ask("calls", in_flight=in_flight)}

    def bulk(order: str) -> Work:
        def do(size: int, count: int) -> dict[str, Any]:
            return large.sender.request(order, REPLY_TIMEOUT_S, size=size, count=count, seconds=_FOR_EVER_S)

        return do

    singly = "each `await node.cast(...)` or `call(...)` singly"
    bulk_form = "`await node.cast_many(...)` of 1,000 payloads"
    return {
        "fdn def": Contestant("fdn", singly, "bytes, in a `def` handler", large=bulk("cast"), **work("def")),
        "fdn async": Contestant("fdn", singly, "a Struct, in an `async def` handler", **work("async")),
        "fdn many": Contestant("fdn", bulk_form, "bytes, in a `def` handler", cast=work("many")["cast"]),
        "fdn call": Contestant("fdn", "four `await node.call(...)` under way", "bytes; answers", large=bulk("call")),
    }


@contextlib.contextmanager
def _spinning() -> Iterator[Pair]:
    listen, spin = "tcp://127.0.0.1:0", "spin"
    with (
        BenchProcess("node-receiver", endpoint=listen, latency=spin) as receiver,
        BenchProcess("node-sender", endpoint=listen, latency=spin, join=receiver.ready["endpoint"]) as sender,
    ):
        yield Pair(receiver, sender)


def _spin(nodes: Pair) -> Contestant:
    def one_by_one(size: int, count: int) -> dict[str, Any]:
        amount = {"size": size, "count": count, "seconds": _FOR_EVER_S}
        return nodes.sender.request("latency", REPLY_TIMEOUT_S, handler="def", **amount)

    awaits = 'each `await node.call(...)` singly, both ends with data.latency = "spin"'
    return Contestant("fdn", awaits, "bytes, in a `def` handler", latency=one_by_one)


def _pyzmq(raw: Pair, in_flight: int) -> Contestant:
    def cast(size: int, count: int, receive: str = "count", send: str = "cast") -> dict[str, Any]:
        raw.receiver.send(receive)
        sent = raw.sender.request(send, REPLY_TIMEOUT_S, size=size, count=count, seconds=_FOR_EVER_S)
        counted = raw.receiver.read_reply(REPLY_TIMEOUT_S)
        return {**counted, "sent": sent["sent"], "elapsed_s": counted["ended_at"] - sent["started_at"]}

    def echoed(order: str, **more: Any) -> Work:
        def do(size: int, count: int) -> dict[str, Any]:
            raw.receiver.send("echo")
            result = raw.sender.request(order, REPLY_TIMEOUT_S, size=size, count=count, seconds=_FOR_EVER_S, **more)
            raw.receiver.read_reply(REPLY_TIMEOUT_S)
            return result

        return do

    return Contestant(
        "pyzmq",
        "blocking `send`; large ones with copy=False",
        "bytes from a blocking `recv`; large ones not looked at",
        cast=cast,
        latency=echoed("latency"),
        calls=echoed("calls", in_flight=in_flight),
        large=lambda size, count: cast(size, count, "bulk-count", "bulk"),
    )


@contextlib.contextmanager
def _pyzmq_asyncio() -> Iterator[Contestant]:
    with (
        BenchProcess("raw-asyncio-receiver", endpoint="tcp://127.0.0.1:*") as receiver,
        BenchProcess("raw-asyncio-sender", **receiver.ready) as sender,
    ):
        yield Contestant(
            "pyzmq",
            "`await send(...)` and `await recv()` of `zmq.asyncio`",
            "bytes from `await recv()`",
            latency=lambda size, count: sender.request(
                "latency", REPLY_TIMEOUT_S, size=size, count=count, seconds=_FOR_EVER_S
            ),
        )


_ERLANG: Final = Contestant("erlang", "`Pid ! Binary`, held up while the connection is busy", "a binary, in a process")
_ZENOH: Final = Contestant("zenoh", "`put`, held up when the network is (BLOCK)", "a sample, its payload not looked at")
_NATS: Final = Contestant("nats", "`await publish(...)` or `request(...)` singly", "bytes, in an `async def` callback")
_REDIS: Final = Contestant("redis", "pipelines of 100 `PUBLISH`", "bytes, from `listen()` in a thread")
_CALLS: Final = frozenset({"erlang", "nats"})  # the other libraries have no calls, or no concurrent calls
_LARGE: Final = frozenset({"erlang", "zenoh"})


def _pair(who: Contestant, pair: Pair, in_flight: int) -> Contestant:
    """A receiver that counts from its start, and a sender: see `tools.benches.peers.lines`."""
    so_far = 0

    def cast(size: int, count: int) -> dict[str, Any]:
        nonlocal so_far
        sent = pair.sender.request("cast", REPLY_TIMEOUT_S, size=size, count=count)
        counted = pair.receiver.request("tally", REPLY_TIMEOUT_S, expected=so_far + count)
        received, so_far = counted["received"] - so_far, counted["received"]
        return {"sent": sent["sent"], "received": received, "elapsed_s": counted["ended_at"] - sent["started_at"]}

    def one_by_one(size: int, count: int) -> dict[str, Any]:
        return latency(pair.sender.request("latency", REPLY_TIMEOUT_S, size=size, count=count)["durations_s"])

    def calls(size: int, count: int) -> dict[str, Any]:
        return pair.sender.request(
            "calls", REPLY_TIMEOUT_S, size=size, count=max(count, in_flight), in_flight=in_flight
        )

    return dataclasses.replace(
        who,
        cast=cast,
        latency=one_by_one,
        calls=calls if who.library in _CALLS else None,
        large=cast if who.library in _LARGE else None,
    )


@contextlib.contextmanager
def _workers(python: Path, name: str, **arguments: Any) -> Iterator[Pair]:
    program = (str(python), "-m", f"tools.benches.peers.{name}_pair")
    with (
        BenchProcess("receiver", program, **arguments) as receiver,
        BenchProcess("sender", program, **arguments) as sender,
    ):
        yield Pair(receiver, sender)


@contextlib.contextmanager
def _zenoh(python: Path) -> Iterator[Pair]:
    program = (str(python), "-m", "tools.benches.peers.zenoh_pair")
    with BenchProcess("receiver", program) as receiver, BenchProcess("sender", program, **receiver.ready) as sender:
        yield Pair(receiver, sender)
