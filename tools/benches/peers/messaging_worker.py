"""The processes of `bench nats`. fdn and NATS run the same loops and handlers, each with its library's defaults.

The roles are `hub`, `receiver`, `listener` and `sender`. The receiver has all handlers, and half of the fan-out's
subscribers. The listener has the other half. A NATS worker runs in the peers' environment, which has no fdn. So each
library is imported where it is used.
"""

import asyncio
import contextlib
import functools
import importlib
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple

from tools.benches.peers.lines import Answer, arguments, serve_on_loop

__all__ = ("BURST", "IN_FLIGHT", "PAYLOAD", "main")

PAYLOAD: Final = bytes(100)
IN_FLIGHT: Final = 256
BURST: Final = 500  # casts or events; at most two bursts are unhandled at a time
_TIMEOUT_S: Final = 30.0
_FANOUT_ROLES: Final = ("receiver", "listener")
_FANOUT_SUBSCRIBERS: Final = 4  # in each process


class _SendMethods(NamedTuple):
    """One library's ways to send. Each takes a target and a payload."""

    call: Callable[[str, bytes], Awaitable[Any]]
    cast: Callable[[str, bytes], Awaitable[Any]]
    publish: Callable[[str, bytes], Awaitable[Any]]


class _HandledCount:
    """Counts the handled casts and events, so that the sender can wait for them without polling."""

    def __init__(self, subscribers: int = 1) -> None:
        self._subscribers = subscribers
        self._handled = 0
        self._waiters: dict[int, asyncio.Future[None]] = {}  # by the total that each waits for

    async def count(self, message: Any) -> None:
        self._handled += 1
        if self._handled in self._waiters:
            self._waiters.pop(self._handled).set_result(None)

    async def wait(self, total: bytes) -> bytes:
        """Return when `total` messages, a decimal number, have been handled by each subscriber."""
        runs = int(total) * self._subscribers
        if self._handled < runs:
            await self._waiters.setdefault(runs, asyncio.Future())
        return b""


class _SenderLoads:
    """The commands of a sender. Each returns its number of messages, and its figure."""

    def __init__(self, sender: _SendMethods, tallies: Sequence[str]) -> None:
        self._sender = sender
        self._tallies = tallies  # the services that answer when their process has handled a total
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
            confirmations.append(asyncio.gather(*(self._sender.call(it, b"%d" % self._sent) for it in self._tallies)))
            await asyncio.sleep(0)  # lets those calls leave before the next burst
            if len(confirmations) > 1:
                await confirmations.pop(0)
        await asyncio.gather(*confirmations)
        return {"messages": self._sent - before, "figure": (self._sent - before) / (time.perf_counter() - began)}


async def _send(sender: _SendMethods) -> None:
    loads = _SenderLoads(sender, ["handled"])
    fanned = _SenderLoads(sender, [f"fanned.{role}" for role in _FANOUT_ROLES])
    casts = functools.partial(loads.one_way, sender.cast, "count")
    events = functools.partial(loads.one_way, sender.publish, "ticks")
    fanout = functools.partial(fanned.one_way, sender.publish, "news")
    await serve_on_loop(
        {}, {"calls": loads.calls, "casts": casts, "events": events, "fanout": fanout, "lone": loads.lone}
    )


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

        async def serve(name: str, handler: Callable[[bytes], Awaitable[Any]]) -> None:
            serving = side.serve(name, handler)
            if not bind:
                await serving

        if role == "sender":
            await _send(_SendMethods(side.call, side.cast, side.publish))
            return
        if role == "receiver":
            tally = _HandledCount()
            await serve("echo", echo)
            await serve("count", tally.count)
            await serve("handled", tally.wait)
            await side.subscribe("ticks", tally.count)
        if role in _FANOUT_ROLES:
            fanned = _HandledCount(_FANOUT_SUBSCRIBERS)
            await serve(f"fanned.{role}", fanned.wait)
            for _ in range(_FANOUT_SUBSCRIBERS):
                await side.subscribe("news", fanned.count)
        await serve_on_loop({"endpoint": side.endpoint}, {})


async def _nats(role: str, server: str) -> None:
    client = await importlib.import_module("nats").connect(server)

    async def echo(message: Any) -> None:
        await message.respond(message.data)

    async def serve_tally(subject: str, tally: _HandledCount) -> None:
        async def handled(message: Any) -> None:
            await message.respond(await tally.wait(message.data))

        await client.subscribe(subject, cb=handled)

    if role == "sender":
        await _send(_SendMethods(functools.partial(client.request, timeout=_TIMEOUT_S), client.publish, client.publish))
    else:
        if role == "receiver":
            tally = _HandledCount()
            await client.subscribe("echo", cb=echo)
            await serve_tally("handled", tally)
            await client.subscribe("ticks", cb=tally.count)
        fanned = _HandledCount(_FANOUT_SUBSCRIBERS)
        await serve_tally(f"fanned.{role}", fanned)
        for _ in range(_FANOUT_SUBSCRIBERS):
            await client.subscribe("news", cb=fanned.count)
        await client.flush()  # waits until the server has the subscriptions
        await serve_on_loop({}, {})
    await client.close()


def main() -> None:
    """Run the role that the command line names. A NATS worker has the argument `server`."""
    role, given = arguments()
    if given.pop("is_tuned", False):
        from fdn.hosting.process_tuning import settle_process

        settle_process()  # the client's node stands for `fdn node run`, which does so too
    asyncio.run((_nats if "server" in given else _fdn)(role, **given))


if __name__ == "__main__":
    main()
