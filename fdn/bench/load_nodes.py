"""The worker of `fdn bench load`: a node that serves calls, and calls the other nodes."""

import asyncio
import functools
import random
import sys
import time
from typing import Any, Final

from fdn.app import App
from fdn.bench.kv_nodes import settings_of
from fdn.bench.node_routines import closed_loop
from fdn.bench.nodes import CLUSTER
from fdn.bench.open_loop import poisson, run_open_loop
from fdn.bench.worker import serve_commands_async, timed_range
from fdn.errors import NotFound, Unreachable
from fdn.node import Node
from fdn.scopes.background import cancel_all
from fdn.settings import Settings
from fdn.system_requests.retry import with_retries

__all__ = ("member",)

_RETRY_S: Final = 0.01


async def member(endpoint: str, name: str, seed: int, join: str = "", voters: int = 0, data_dir: str = "") -> None:
    """Join the cluster, serve, and call on the controller's commands. If `voters` is set, also run as a voter."""
    app = App("bench")

    @app.service("bench.echo")
    def echo(data: bytes) -> bytes:
        return data

    @app.service("bench.bulk")
    def bulk(data: memoryview) -> None:
        """Discard a bulk object. The sender counts the objects, and back-pressure holds it to the receiver's pace."""

    if voters:
        settings = settings_of(endpoint, join, voters, name=name, data_dir=data_dir, expect=voters)
    else:
        settings = Settings(name=name, cluster=CLUSTER, bind=endpoint, join=(join,) if join else ())
    async with Node(app, settings=settings) as node:
        calls = _Calls(node, random.Random(seed))
        await serve_commands_async(
            {"endpoint": node.endpoint}, lambda command: getattr(calls, command.pop("order"))(**command)
        )


class _Calls:
    """One node's calls, each to a random other node. Each public method is the command of the same name."""

    def __init__(self, node: Node, rng: random.Random) -> None:
        self._node = node
        self._rng = rng
        self._targets: list[str] = []

    async def ready(self, names: list[str]) -> dict[str, Any]:
        """Call every other node once, and retry until it is known and reachable."""
        self._targets = [f"bench.echo@{name}" for name in names if name != self._node.name]
        for target in self._targets:
            call = functools.partial(self._node.call, target, b"", returns=bytes)
            await with_retries(call, _RETRY_S, when=lambda error: isinstance(error, NotFound | Unreachable))
        return {}

    async def capacity(self, size: int, seconds: float, in_flight: int) -> dict[str, Any]:
        """Run a closed loop, with a constant number of calls in flight."""
        data = bytes(size)
        return await closed_loop(lambda _: self._call(data), timed_range(sys.maxsize, seconds, 1), in_flight)

    async def calls(
        self, size: int, rate: float, seconds: float, bulk_to: str = "", bulk_size: int = 0, bulk_mb_s: float = 0.0
    ) -> dict[str, Any]:
        """Run one open-loop round of calls. If `bulk_to` names a member, also send it objects at `bulk_mb_s`."""
        data, bulk_sent, in_time = bytes(size), 0, 0
        started_at, cpu_s = time.monotonic(), time.process_time()
        ends_at = time.monotonic() + seconds

        async def request() -> None:
            nonlocal in_time
            await self._call(data)
            in_time += time.monotonic() <= ends_at

        async def send_bulk() -> None:
            nonlocal bulk_sent
            body, started = bytes(bulk_size), time.monotonic()
            while True:
                await self._node.cast(f"bench.bulk@{bulk_to}", body)
                bulk_sent += 1
                due_at = started + bulk_sent * bulk_size / (bulk_mb_s * 1e6)
                await asyncio.sleep(max(0.0, due_at - time.monotonic()))

        bulk = asyncio.create_task(send_bulk()) if bulk_to else None
        offered = await run_open_loop(request, poisson(rate, seconds, self._rng))
        await cancel_all(bulk)
        return {
            "cpu_s": time.process_time() - cpu_s,  # of all threads
            "elapsed_s": time.monotonic() - started_at,
            "outcomes": dict(offered.outcomes),
            "in_time": in_time,  # replies that arrived before the round's end
            "durations_us": [round(duration_s * 1e6) for duration_s in offered.durations_s],
            "bulk_bytes": bulk_sent * bulk_size,
        }

    async def _call(self, data: bytes) -> None:
        await self._node.call(self._rng.choice(self._targets), data, returns=bytes)
