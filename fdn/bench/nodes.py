"""The workers of the call and cast benchmarks: a sender and a receiver, each a node or a client of a hub node.

The receiver serves a `def` handler that takes bytes and an `async def` handler that takes a Struct, once for casts and
once for calls. The cast handlers count their messages, and the sender reads the counts from the service `bench.tally`.
Each cast is its own `await node.cast(...)`, except that the kind `many` uses `cast_many`.
"""

import asyncio
import functools
import sys
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

import msgspec

from fdn.app import App
from fdn.bench.node_routines import await_count, closed_loop
from fdn.bench.round_statistics import latency
from fdn.bench.worker import reply_and_receive, serve_commands_async, timed_range
from fdn.client.client import Client
from fdn.node import Node
from fdn.settings import DataSettings, Settings

__all__ = ("BURST", "CLUSTER", "Sample", "hub", "node_or_client", "receiver", "sender", "service_app")

CLUSTER: Final = "fdn-bench"
BURST: Final = 4096  # one-way messages between two tallies; a receiving client exerts no back-pressure
_IDLE_TIMEOUT_S: Final = 5.0  # after this long without a new message, the missing messages count as lost
_BULK: Final = 1000  # payloads of one `cast_many`
_POLL_S: Final = 0.0005
_TALLY_TIMEOUT_S: Final = 60.0


class Sample(msgspec.Struct):
    """The argument of the `async def` handlers."""

    seq: int
    data: bytes


def service_app() -> App:
    """Return an app with the services under test, and fresh counters."""
    app = App("bench")
    for name, handler in _handlers().items():
        app.service(name)(handler)
    return app


def _handlers() -> dict[str, Callable[..., Any]]:
    received = {"def": 0, "async": 0}

    def take(data: bytes) -> None:
        received["def"] += 1

    async def take_async(sample: Sample) -> None:
        received["async"] += 1

    def echo(data: bytes) -> bytes:
        return data

    async def echo_async(sample: Sample) -> Sample:
        return sample

    async def tally(handler: str, expected: int) -> tuple[int, float, float]:
        """Wait until `handler` has received `expected` casts in total, or no more arrive.

        Returns:
            The casts received since the start, the seconds spent waiting for casts that never arrived, and this
            process's CPU time in seconds.
        """
        loop = asyncio.get_running_loop()
        last_at = await await_count(lambda: received[handler], expected, _POLL_S, _IDLE_TIMEOUT_S, loop.time)
        missing = received[handler] < expected
        return received[handler], loop.time() - last_at if missing else 0.0, time.process_time()

    named: dict[str, Any] = {
        "take": take,
        "take-async": take_async,
        "echo": echo,
        "echo-async": echo_async,
        "tally": tally,
    }
    return {f"bench.{name}": handler for name, handler in named.items()}


def node_or_client(
    name: str, endpoint: str, join: str, key_file: str, app: App | None = None, latency: str = "sleep"
) -> Any:
    """Return a node that listens at `endpoint`, or a client if that is empty."""
    if not endpoint:
        return Client(join, cluster=CLUSTER, key_file=key_file)
    seeds, data = (join,) if join else (), DataSettings(latency=latency)
    settings = Settings(name=name, cluster=CLUSTER, bind=endpoint, join=seeds, data=data, key_file=key_file)
    return Node(settings=settings) if app is None else Node(app, settings=settings)


async def hub(endpoint: str, key_file: str = "") -> None:
    """Run the node to which the clients connect, until stdin closes."""
    app = App("hub")
    app.service("bench.hub-cpu")(lambda: time.process_time())
    async with node_or_client("hub", endpoint, "", key_file, app) as node:
        # Report the endpoint as ready, and block until stdin closes.
        await asyncio.to_thread(reply_and_receive, {"endpoint": node.endpoint})


async def receiver(endpoint: str, latency: str = "sleep", key_file: str = "", join: str = "") -> None:
    """Serve the handlers until stdin closes. `latency` is the value of the setting `data.latency`."""
    async with node_or_client("receiver", endpoint, join, key_file, service_app(), latency) as side:
        if isinstance(side, Client):
            for name, handler in _handlers().items():
                await side.serve(name, handler)
        await asyncio.to_thread(reply_and_receive, {"endpoint": side.endpoint})


async def sender(endpoint: str, join: str, latency: str = "sleep", key_file: str = "") -> None:
    """Join the receiver's cluster, and cast or call on the controller's commands."""
    async with node_or_client("sender", endpoint, join, key_file, None, latency) as side:
        # An empty endpoint makes the sender a client.
        work = _COMMANDS if endpoint else {**_COMMANDS, "cast": _cast_in_bursts}
        await serve_commands_async({}, lambda command: work[command.pop("order")](side, **command))


async def _cast(node: Node, handler: str, size: int, seconds: float, count: int | None) -> dict[str, Any]:
    """Cast for one round, and return the counts, the elapsed time, both processes' CPU time and the bytes sent."""
    data = bytes(size)
    # `number` is the index of the last message sent; -1 while there is none.
    cast, number = node.cast, -1
    # The kind `many` sends to the `def` handler.
    is_bulk, handler = handler == "many", handler.replace("many", "def")
    # Expecting 0 casts returns the current totals at once.
    before, _, receiver_cpu_s = await node.call("bench.tally", {"handler": handler, "expected": 0})
    bytes_before = await _bytes_sent(node)
    started, sender_cpu_s = time.perf_counter(), time.process_time()
    if is_bulk:
        limit, number = count or sys.maxsize, -1
        # `-(-a // b)` rounds up. The last argument of `timed_range` is the number of iterations per clock reading.
        for batch in timed_range(-(-limit // _BULK), seconds, 1):
            number = min(limit, (batch + 1) * _BULK) - 1
            await node.cast_many("bench.take", [data] * (number + 1 - batch * _BULK))
    elif handler == "def":
        for number in timed_range(count or sys.maxsize, seconds, 256):  # noqa: B007 - read after the loop
            await cast("bench.take", data)
    else:
        for number in timed_range(count or sys.maxsize, seconds, 256):
            await cast("bench.take-async", Sample(number, data))
    sent = number + 1
    wanted = {"handler": handler, "expected": before + sent}
    total, idle_s, cpu = await node.call("bench.tally", wanted, timeout=_TALLY_TIMEOUT_S)
    elapsed_s = time.perf_counter() - started - idle_s
    cpu_s = cpu - receiver_cpu_s + time.process_time() - sender_cpu_s
    return {
        "sent": sent,
        "received": total - before,
        "elapsed_s": elapsed_s,
        "cpu_s": cpu_s,
        "wire_bytes": await _bytes_sent(node) - bytes_before,
    }


async def _cast_in_bursts(client: Client, handler: str, size: int, seconds: float, count: int | None) -> dict[str, Any]:
    """Cast from a client for one round, and wait after each burst until the receiver has counted it."""
    data, limit, sent = bytes(size), count or sys.maxsize, 0
    target = "bench.take" if handler == "def" else "bench.take-async"
    before, _, _ = await client.call("bench.tally", {"handler": handler, "expected": 0})
    # The CPU time starts negative, so that adding the final reading gives the difference.
    total, cpu_s = before, -await _cpu_s(client)
    started = time.perf_counter()
    for _ in timed_range(-(-limit // BURST), seconds, 1):
        burst = min(BURST, limit - sent)
        for number in range(burst):
            await client.cast(target, data if handler == "def" else Sample(number, data))
        sent += burst
        wanted = {"handler": handler, "expected": total + burst}
        total, idle_s, _ = await client.call("bench.tally", wanted, timeout=_TALLY_TIMEOUT_S)
        # The wait for lost casts does not count as elapsed time.
        started += idle_s
    elapsed_s = time.perf_counter() - started
    return {"sent": sent, "received": total - before, "elapsed_s": elapsed_s, "cpu_s": cpu_s + await _cpu_s(client)}


async def _sequential_calls(
    node: Node | Client, handler: str, size: int, seconds: float, count: int | None
) -> dict[str, Any]:
    call, clock = _call_of(node, handler, size), time.perf_counter
    durations_s: list[float] = []
    for number in timed_range(count or sys.maxsize, seconds, 16):
        started = clock()
        await call(number)
        durations_s.append(clock() - started)
    return latency(durations_s)


async def _concurrent_calls(
    node: Node | Client, handler: str, size: int, seconds: float, count: int | None, in_flight: int
) -> dict[str, Any]:
    call, numbers = _call_of(node, handler, size), timed_range(count or sys.maxsize, seconds, 64)
    cpu_s = -await _cpu_s(node)
    run = await closed_loop(call, numbers, in_flight)
    return {"calls": run["answered"], "elapsed_s": run["elapsed_s"], "cpu_s": cpu_s + await _cpu_s(node)}


def _call_of(node: Node | Client, handler: str, size: int) -> Callable[[int], Awaitable[Any]]:
    data = bytes(size)
    if handler == "def":
        typed = functools.partial(node.call, "bench.echo", data, returns=bytes)
        return lambda number: typed()
    return lambda number: node.call("bench.echo-async", Sample(number, data), returns=Sample)


_COMMANDS: Final[Mapping[str, Callable[..., Awaitable[dict[str, Any]]]]] = {
    "cast": _cast,
    "latency": _sequential_calls,
    "calls": _concurrent_calls,
}


async def _cpu_s(node: Node | Client) -> float:
    """Return the total CPU time of the sender, the receiver and, if the sender is a client, the hub."""
    _, _, remote_s = await node.call("bench.tally", {"handler": "def", "expected": 0})
    if isinstance(node, Client):
        remote_s += await node.call("bench.hub-cpu")
    return float(remote_s) + time.process_time()


async def _bytes_sent(node: Node) -> int:
    """Return the bytes that the node has sent over all links of its data plane."""
    links = (await node.stats()).data.links
    return sum(stats.bytes_sent for stats in links.values())
