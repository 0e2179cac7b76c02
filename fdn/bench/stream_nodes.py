"""The workers of `fdn bench stream`: a node that serves streaming calls, and a node that makes them.

fdn delivers a streamed reply only through `async for`. For comparison, this module emulates two callback APIs at their
lowest possible cost, with the same decoding and flow control:

- `callback`: an `async def` that is awaited for each item, in order. It may wait, as the body of a loop may.
- `function`: a plain `def` that runs as each item arrives, without a queue. It can neither wait nor exert
  back-pressure.
"""

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Callable
from typing import Any, Final

import msgspec

from fdn.app import App
from fdn.bench.node_routines import serve
from fdn.bench.nodes import CLUSTER
from fdn.bench.worker import serve_commands_async, timed_range
from fdn.handlers.stream_flow_control import StreamReceiver, Window
from fdn.handlers.worker_tasks import yield_to_loop
from fdn.node import Node
from fdn.settings import Settings
from fdn.transports.parcel import Body

__all__ = ("KINDS", "client", "server")

KINDS: Final = ("iterator", "callback", "function", "request")
_ITEMS_PER_PASS_MAX: Final = 256  # items between two yields to the event loop, as in fdn's iterator
_TIMEOUT_S: Final = 60.0


def server(endpoint: str) -> None:
    """Serve streaming calls until stdin closes."""
    app = App("bench")

    @app.service("bench.items")
    async def items(size: int, seconds: float, count: int) -> AsyncIterator[bytes]:
        data = bytes(size)
        for _ in timed_range(count, seconds, 256):
            yield data

    @app.service("bench.sink")
    async def sink(received: AsyncIterator[bytes]) -> int:
        count = 0
        async for _ in received:
            count += 1
        return count

    serve(app, settings=Settings(name="server", cluster=CLUSTER, bind=endpoint))


async def client(endpoint: str, join: str) -> None:
    """Join the server, and read or send a stream on each of the controller's commands."""
    settings = Settings(name="client", cluster=CLUSTER, bind=endpoint, join=(join,))
    async with Node(settings=settings) as node:
        work = {"iterator": _by_iterator, "callback": _by_callback, "function": _by_function, "request": _request}

        async def execute(command: dict[str, Any]) -> dict[str, Any]:
            # The key "order" holds the name of the command, which is one of `KINDS`.
            kind = command.pop("order")
            used_s, started = time.process_time(), time.perf_counter()
            count = await work[kind](node, **command)
            return {
                "items": count,
                "elapsed_s": time.perf_counter() - started,
                "used_s": time.process_time() - used_s,
            }

        await serve_commands_async({}, execute)


async def _by_iterator(node: Node, size: int, seconds: float, count: int | None) -> int:
    received = 0
    async for _ in node.stream(
        "bench.items", _stream_arguments(size, seconds, count), returns=bytes, timeout=_TIMEOUT_S
    ):
        received += 1
    return received


async def _by_callback(node: Node, size: int, seconds: float, count: int | None) -> int:
    received = 0

    async def callback(item: bytes) -> None:
        nonlocal received
        received += 1

    decode: Callable[[Any], bytes] = msgspec.msgpack.Decoder(bytes).decode
    call = await node._streams.open("bench.items", _stream_arguments(size, seconds, count), None, _TIMEOUT_S)
    while True:
        for _ in range(_ITEMS_PER_PASS_MAX):
            body = call.received.take() or await call.next_body(_TIMEOUT_S)
            if body is None:
                return received
            await callback(decode(body))
        await yield_to_loop()


async def _by_function(node: Node, size: int, seconds: float, count: int | None) -> int:
    received = 0

    def function(item: bytes) -> None:
        nonlocal received
        received += 1

    # `open` does not yield after it has sent the call, so no item can arrive before the receiver is replaced.
    call = await node._streams.open("bench.items", _stream_arguments(size, seconds, count), None, _TIMEOUT_S)
    calls = node.settings.calls
    window = (calls.stream_window_items, calls.stream_window_bytes)
    call.received = _CallbackReceiver(window, call.received._grant, asyncio.get_running_loop(), bytes, function)
    await call.received.wait()
    return received


async def _request(node: Node, size: int, seconds: float, count: int | None) -> int:
    data = bytes(size)
    sent = -1

    async def items() -> AsyncIterator[bytes]:
        nonlocal sent
        for sent in timed_range(count or sys.maxsize, seconds, 256):  # noqa: B007 - read after the loop
            yield data

    received: int = await node.call("bench.sink", items=items(), timeout=_TIMEOUT_S)
    assert received == sent + 1, (received, sent)
    return received


def _stream_arguments(size: int, seconds: float, count: int | None) -> dict[str, Any]:
    return {"size": size, "seconds": seconds, "count": count or sys.maxsize}


class _CallbackReceiver(StreamReceiver):
    """A stream receiver that calls a function for each item, instead of queueing the item."""

    __slots__ = ("_decode", "_function")

    def __init__(
        self,
        window: Window,
        grant: Callable[[Window], None],
        loop: asyncio.AbstractEventLoop,
        returns: type,
        function: Callable[[Any], None],
    ) -> None:
        super().__init__(window, grant, loop)
        self._decode: Callable[[Any], Any] = msgspec.msgpack.Decoder(returns).decode
        self._function = function

    def put(self, body: Body) -> bool:
        if self.items_received >= self._items_granted or self.bytes_received >= self._bytes_granted:
            return False
        self.items_received += 1
        self.bytes_received += len(body)
        items, size = self._window
        if (
            self._items_granted - self.items_received <= items // 2
            or self._bytes_granted - self.bytes_received <= size // 2
        ):
            self._items_granted = self.items_received + items
            self._bytes_granted = self.bytes_received + size
            self._grant((self._items_granted, self._bytes_granted))
        self._function(self._decode(body))
        return True
