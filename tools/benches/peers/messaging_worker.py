"""The processes of `bench nats`. fdn and NATS run the same loops and handlers, each with its library's defaults.

The roles are `hub`, `receiver` and `sender`. A NATS worker runs in the peers' environment, which has no fdn. So each
library is imported where it is used.
"""

import asyncio
import contextlib
import functools
import importlib
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final, NamedTuple

from tools.benches.peers.lines import Answer, arguments, serve_on_loop

__all__ = ("BURST", "IN_FLIGHT", "PAYLOAD", "main")

PAYLOAD: Final = bytes(100)
IN_FLIGHT: Final = 256
BURST: Final = 500  # casts or events; at most two bursts are unhandled at a time
_TIMEOUT_S: Final = 30.0


class _SendMethods(NamedTuple):
    """One library's ways to send. Each takes a target and a payload."""

    call: Callable[[str, bytes], Awaitable[Any]]
    cast: Callable[[str, bytes], Awaitable[Any]]
    publish: Callable[[str, bytes], Awaitable[Any]]


class _HandledCount:
    """Counts the handled casts and events, so that the sender can wait for them without polling."""

    def __init__(self) -> None:
        self._handled = 0
        self._waiters: dict[int, asyncio.Future[None]] = {}  # by the total that each waits for

    async def count(self, message: Any) -> None:
        self._handled += 1
        if self._handled in self._waiters:
            self._waiters.pop(self._handled).set_result(None)

    async def wait(self, total: bytes) -> bytes:
        """Return when `total` messages, a decimal number, have been handled since the start."""
        if self._handled < int(total):
            await self._waiters.setdefault(int(total), asyncio.Future())
        return b""


class _SenderLoads:
    """The commands of a sender. Each returns its number of messages, and its figure."""

    def __init__(self, sender: _SendMethods) -> None:
        self._sender = sender
        self._sent = 0

    async def lone(self, seconds: float) -> Answer:
        """Make one call at a time. The figure is the median round trip in milliseconds."""
        durations_s = []
        ends_at = time.perf_counter() + seconds
        while (began := time.perf_counter()) < ends_at:
            await self._sender.call("echo", PAYLOAD)
            durations_s.append(time.perf_counter() - began)
        return {"messages": len(durations_s), "figure": 1000 * statistics.median(durations_s)}

    async def calls(self, seconds: float) -> Answer:
        """Keep `IN_FLIGHT` calls in flight. The figure is calls a second."""
        call, began = self._sender.call, time.perf_counter()

        async def keep_calling() -> int:
            calls = 0
            while time.perf_counter() < began + seconds:
                await call("echo", PAYLOAD)
                calls += 1
            return calls

        calls = sum(await asyncio.gather(*(keep_calling() for _ in range(IN_FLIGHT))))
        return {"messages": calls, "figure": calls / (time.perf_counter() - began)}

    async def one_way(self, send: Callable[[str, bytes], Awaitable[Any]], target: str, seconds: float) -> Answer:
        """Send each burst while the receiver handles the previous one. The figure is handled messages a second."""
        before, began = self._sent, time.perf_counter()
        confirmations: list[asyncio.Future[Any]] = []
        while time.perf_counter() < began + seconds:
            for _ in range(BURST):
                await send(target, PAYLOAD)
            self._sent += BURST
            confirmations.append(asyncio.ensure_future(self._sender.call("handled", b"%d" % self._sent)))
            await asyncio.sleep(0)  # lets that call leave before the next burst
            if len(confirmations) > 1:
                await confirmations.pop(0)
        await asyncio.gather(*confirmations)
        return {"messages": self._sent - before, "figure": (self._sent - before) / (time.perf_counter() - began)}


async def _send(sender: _SendMethods) -> None:
    loads = _SenderLoads(sender)
    casts = functools.partial(loads.one_way, sender.cast, "count")
    events = functools.partial(loads.one_way, sender.publish, "ticks")
    await serve_on_loop({}, {"calls": loads.calls, "casts": casts, "events": events, "lone": loads.lone})


@contextlib.asynccontextmanager
async def _fdn_side(role: str, join: str, bind: str) -> AsyncIterator[Any]:
    """Yield a member that listens at `bind`, or a client if `bind` is empty."""
    import fdn

    side = fdn.Node(name=role, bind=bind, join=[join] if join else []) if bind else fdn.Client(join)
    async with side:
        yield side


async def _fdn(role: str, join: str = "", bind: str = "") -> None:
    async def echo(body: bytes) -> bytes:
        return body

    async with _fdn_side(role, join, bind) as side:
        if role == "sender":
            await _send(_SendMethods(side.call, side.cast, side.publish))
            return
        if role == "receiver":
            tally = _HandledCount()
            for name, handler in (("echo", echo), ("count", tally.count), ("handled", tally.wait)):
                serving = side.serve(name, handler)
                if not bind:
                    await serving
            await side.subscribe("ticks", tally.count)
        await serve_on_loop({"endpoint": side.endpoint}, {})


async def _nats(role: str, server: str) -> None:
    client, tally = await importlib.import_module("nats").connect(server), _HandledCount()

    async def echo(message: Any) -> None:
        await message.respond(message.data)

    async def handled(message: Any) -> None:
        await message.respond(await tally.wait(message.data))

    if role == "sender":
        await _send(_SendMethods(functools.partial(client.request, timeout=_TIMEOUT_S), client.publish, client.publish))
    else:
        for subject, callback in (("echo", echo), ("ticks", tally.count), ("handled", handled)):
            await client.subscribe(subject, cb=callback)
        await client.flush()  # waits until the server has the subscriptions
        await serve_on_loop({}, {})
    await client.close()


def main() -> None:
    """Run the role that the command line names. A NATS worker has the argument `server`."""
    role, given = arguments()
    if role == "hub":
        from fdn.hosting.process_tuning import settle_process

        settle_process()  # the hub stands for `fdn node run`, which does so too
    asyncio.run((_nats if "server" in given else _fdn)(role, **given))


if __name__ == "__main__":
    main()
