"""fdn's workers in the mixed-traffic benchmark: scheduled coordination round trips while the data channel is loaded.

The round trips go from one node's control plane loop to the other's, where Raft and the failure detector run. The load
comes from `await node.cast(...)` on the user's loop, as an application's would.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

from fdn.app import App
from fdn.bench.metronome import Metronome
from fdn.bench.node_routines import await_count, serve
from fdn.bench.nodes import CLUSTER
from fdn.bench.worker import serve_commands_async
from fdn.errors import Error
from fdn.node import Node
from fdn.scopes.background import TaskSet
from fdn.settings import Settings, SharedSettings
from fdn.transports.channel import Channel

__all__ = ("PING_TIMEOUT_S", "receiver", "sender")

_OVER_TCP: Final = SharedSettings(staging_bytes_max=0)  # the bulk traffic must saturate the connection
PING_TIMEOUT_S: Final = 10.0  # a round trip without a reply counts with this latency
_IDLE_TIMEOUT_S: Final = 5.0
_POLL_S: Final = 0.002
_TALLY_TIMEOUT_S: Final = 60.0
_STUCK_BYTES: Final = 1024 * 1024


def receiver(endpoint: str, name: str, join: str = "") -> None:
    """Serve the bulk, stuck and blocking handlers at `endpoint` until stdin closes."""
    app = App("bench")
    received = {"bytes": 0, "count": 0}

    @app.service("bench.bulk")
    def bulk(data: memoryview) -> None:
        received["bytes"] += len(data)
        received["count"] += 1

    @app.service("bench.bulk-tally")
    async def bulk_tally(expected: int) -> tuple[int, int, float]:
        """Wait for `expected` objects. Return the totals of objects and bytes, and the last arrival's time."""
        last_at = await await_count(lambda: received["count"], expected, _POLL_S, _IDLE_TIMEOUT_S)
        return received["count"], received["bytes"], last_at

    @app.service("bench.stuck", concurrency=1)
    class Stuck:
        """A consumer that stops reading: the first message blocks all later ones."""

        def __init__(self) -> None:
            self._ends_at: float | None = None

        async def take(self, seconds: float, padding: bytes) -> None:
            if self._ends_at is None:
                self._ends_at = time.monotonic() + seconds
            await asyncio.sleep(max(0.0, self._ends_at - time.monotonic()))

    @app.service("bench.block")
    def block(seconds: float) -> None:
        """Block the event loop, and hold the GIL as much as Python code can."""
        ends_at = time.monotonic() + seconds
        while time.monotonic() < ends_at:
            pass

    settings = Settings(name=name, cluster=CLUSTER, bind=endpoint, join=(join,) if join else (), shared=_OVER_TCP)
    serve(app, settings=settings)


async def sender(endpoint: str, join: str) -> None:
    """Join the receiver, and run rounds on the controller's commands."""
    settings = Settings(name="sender", cluster=CLUSTER, bind=endpoint, join=(join,), shared=_OVER_TCP)
    async with Node(settings=settings) as node:
        source = _Source(node)
        await serve_commands_async({}, lambda command: source.run(**command))


class _Source:
    """The sending side, which generates the load and measures the round trips."""

    def __init__(self, node: Node) -> None:
        self._node = node
        # Each load is called with the round's end time, the number of senders and the object size.
        self._loads: dict[str, Callable[..., Awaitable[dict[str, Any]]]] = {
            "idle": self._idle,
            "saturated": self._saturated,
            "reader_stopped": self._reader_stopped,
            "peer_stopped": self._peer_stopped,
            "loop_blocked": self._loop_blocked,
        }

    async def run(
        self, order: str, rate: float, seconds: float, senders: int = 1, size: int = _STUCK_BYTES
    ) -> dict[str, Any]:
        """Run one round of `rate` round trips a second, under the load that `order` names.

        Returns:
            `round_trips`, a list of due time and latency in seconds; the number `unanswered`; and the load's own
            figures.
        """
        peer = next(member.node for member in self._node.members() if member.name == "receiver")
        with await asyncio.to_thread(Metronome, rate, seconds) as metronome:
            # `_host.run` runs a coroutine on the control plane's loop.
            probing = asyncio.create_task(self._node._host.run(_round_trips(self._node, peer, metronome)))
            load_figures = await self._loads[order](metronome.begins_at + seconds, senders, size)
            return {**await probing, **load_figures}

    async def _idle(self, ends_at: float, senders: int, size: int) -> dict[str, Any]:
        return {}

    async def _saturated(self, ends_at: float, senders: int, size: int) -> dict[str, Any]:
        # Expecting 0 objects returns the current totals at once.
        before, bytes_before, started_at = await self._tally(0)
        sent = await self._casts("bench.bulk@receiver", bytes(size), ends_at, senders)
        count, bytes_, ended_at = await self._tally(before + sent)
        return {
            "sent": sent,
            "received": count - before,
            "bulk_mb_s": (bytes_ - bytes_before) / (ended_at - started_at) / 1e6,
        }

    async def _reader_stopped(self, ends_at: float, senders: int, size: int) -> dict[str, Any]:
        message = {"seconds": ends_at - time.monotonic(), "padding": bytes(size)}
        return await self._cast_until_blocked("bench.stuck.take@receiver", message, ends_at, senders)

    async def _peer_stopped(self, ends_at: float, senders: int, size: int) -> dict[str, Any]:
        return await self._cast_until_blocked("bench.bulk@stopped", bytes(size), ends_at, senders)

    async def _loop_blocked(self, ends_at: float, senders: int, size: int) -> dict[str, Any]:
        await self._node.cast("bench.block@receiver", ends_at - time.monotonic())
        return {}

    async def _casts(self, target: str, payload: Any, ends_at: float, senders: int) -> int:
        """Cast from `senders` tasks until `ends_at`, as fast as the casts are accepted. Return the number of casts."""
        sent = 0

        async def keep_sending() -> None:
            nonlocal sent
            while True:  # cast at least once, even if the round is already over
                try:
                    await self._node.cast(target, payload)
                    sent += 1
                except Error:  # the stopped peer has been declared dead, and its name is unknown
                    await asyncio.sleep(_POLL_S)
                if time.monotonic() >= ends_at:
                    return

        async with asyncio.TaskGroup() as group:
            for _ in range(senders):
                group.create_task(keep_sending())
        return sent

    async def _cast_until_blocked(self, target: str, payload: Any, ends_at: float, senders: int) -> dict[str, Any]:
        """Cast to a receiver that has stopped reading, and report whether back-pressure blocked the senders."""
        try:
            # Unblocked senders return at `ends_at`, so a timeout shows that a cast still waits.
            async with asyncio.timeout_at(ends_at + _POLL_S):
                await self._casts(target, payload, ends_at, senders)
        except TimeoutError:
            return {"held_up": True}
        return {"held_up": False}

    async def _tally(self, expected: int) -> tuple[int, int, float]:
        count, bytes_, at = await self._node.call("bench.bulk-tally@receiver", expected, timeout=_TALLY_TIMEOUT_S)
        return count, bytes_, at


async def _round_trips(node: Node, peer: str, metronome: Metronome) -> dict[str, Any]:
    """Ping `peer` once per tick, without waiting for earlier replies. Runs on the control plane's loop."""
    loop = asyncio.get_running_loop()
    round_trips: list[tuple[float, float]] = []
    unanswered = 0
    ended = asyncio.Event()
    in_flight = TaskSet()

    async def one(due_at: float) -> None:
        nonlocal unanswered
        try:
            await node._control.ping(peer, Channel.COORDINATION, PING_TIMEOUT_S)
        except Error:
            unanswered += 1
        round_trips.append((due_at, time.monotonic() - due_at))

    def on_ticks() -> None:
        ticks = metronome.read()
        # None means that the metronome has ended. Otherwise each tick is the time at which a ping is due.
        if ticks is None:
            loop.remove_reader(metronome.fileno())
            ended.set()
            return
        for due_at in ticks:
            in_flight.keep(loop.create_task(one(due_at)))

    loop.add_reader(metronome.fileno(), on_ticks)
    await ended.wait()
    await asyncio.gather(*in_flight)
    return {"round_trips": round_trips, "unanswered": unanswered}
