"""The workers of the balance and retry storm benchmarks: instances that can be slowed down, and their caller."""

import asyncio
import collections
import functools
import math
import random
from collections.abc import Mapping
from typing import Any, Final

from fdn.app import App
from fdn.bench.nodes import CLUSTER
from fdn.bench.open_loop import poisson, run_open_loop
from fdn.bench.worker import serve_commands_async
from fdn.handlers.services import idempotent
from fdn.node import Node
from fdn.settings import Settings
from fdn.settings.policy import Policy

__all__ = ("SLICE_S", "caller", "instance")

SLICE_S: Final = 0.25  # replies are counted in time slices of this length
_WORK: Final = "bench.work"


async def instance(endpoint: str, name: str, work_s: float, workers: int, join: str = "") -> None:
    """Serve until stdin closes. Each call occupies one of `workers` for `work_s`, which a command can change.

    The handler sleeps instead of computing, so that the instances do not compete for processors.
    """
    app = App("bench")
    now = {"work_s": work_s}
    begun = 0

    @app.service(_WORK, concurrency=workers)
    @idempotent
    async def work() -> str:
        nonlocal begun
        begun += 1
        await asyncio.sleep(now["work_s"])
        return name

    async def on_command(command: dict[str, Any]) -> Mapping[str, Any]:
        now["work_s"] = command["work_s"]
        return {"begun": begun}

    async with Node(app, settings=_settings(name, endpoint, join)) as node:
        await serve_commands_async({"endpoint": node.endpoint}, on_command)


async def caller(endpoint: str, join: str) -> None:
    """Join the instances, and call them on the controller's commands."""
    async with Node(settings=_settings("caller", endpoint, join)) as node:
        await serve_commands_async({}, lambda command: _calls(node, **command))


def _settings(name: str, endpoint: str, join: str) -> Settings:
    # The preset "wan" avoids false suspicions on a busy machine, which would divert calls and distort the result.
    return Settings(name=name, cluster=CLUSTER, bind=endpoint, join=(join,) if join else (), preset="wan")


async def _calls(
    node: Node, order: str, policy: dict[str, Any], rate: float, seconds: float, deadline_s: float, seed: int
) -> dict[str, Any]:
    """Make calls in an open loop. Return their outcomes, latencies, and replies per instance and time slice.

    `order` is the name of the controller's command, and is not used.
    """
    loop = asyncio.get_running_loop()
    call = functools.partial(node.call, _WORK, returns=str, timeout=deadline_s, policy=Policy(**policy))
    replied_by: collections.Counter[str] = collections.Counter()
    slices = [0] * math.ceil((seconds + deadline_s) / SLICE_S + 1)
    began_at = loop.time()

    async def request() -> None:
        replied_by[await call()] += 1
        index = int((loop.time() - began_at) / SLICE_S)
        slices.extend([0] * (index + 1 - len(slices)))  # a stalled process ends its calls later than planned
        slices[index] += 1

    offered = await run_open_loop(request, poisson(rate, seconds, random.Random(seed)))
    return {
        "outcomes": dict(offered.outcomes),
        "durations_s": offered.durations_s,
        "answered_by": dict(replied_by),
        "slices": slices,
    }
