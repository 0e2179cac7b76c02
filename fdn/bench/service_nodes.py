"""Instances of a service that can be made slow, and a node that calls them by a policy, each a process."""

import asyncio
import collections
import functools
import math
import random
from collections.abc import Mapping
from typing import Any, Final

from fdn.app import App
from fdn.bench.nodes import CLUSTER
from fdn.bench.open_loop import offer, poisson
from fdn.bench.worker import orders_on_loop
from fdn.handlers.services import idempotent
from fdn.node import Node
from fdn.settings import Settings
from fdn.settings.policy import Policy

__all__ = ("SLICE_S", "caller", "instance")

SLICE_S: Final = 0.25  # answers are counted in such parts of the time
_WORK: Final = "bench.work"


async def instance(endpoint: str, name: str, work_s: float, workers: int, join: str = "") -> None:
    """Serve until there are no more orders; each call takes a worker for `work_s`, which an order may change.

    It waits in place of working, so that instances do not take the processor from one another.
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

    async def on_order(order: dict[str, Any]) -> Mapping[str, Any]:
        now["work_s"] = order["work_s"]
        return {"begun": begun}

    async with Node(app, settings=_settings(name, endpoint, join)) as node:
        await orders_on_loop({"endpoint": node.endpoint}, on_order)


async def caller(endpoint: str, join: str) -> None:
    """Join the instances, and call them as ordered."""
    async with Node(settings=_settings("caller", endpoint, join)) as node:
        await orders_on_loop({}, lambda order: _calls(node, **order))


def _settings(name: str, endpoint: str, join: str) -> Settings:
    # On a busy machine an instance would be suspected now and then, and get nothing for a while: that is not measured.
    return Settings(name=name, cluster=CLUSTER, bind=endpoint, join=(join,) if join else (), preset="wan")


async def _calls(
    node: Node, order: str, policy: dict[str, Any], rate: float, seconds: float, deadline_s: float, seed: int
) -> dict[str, Any]:
    """Make calls in an open loop. Return their outcomes, the answering instances, and the answers per time slice."""
    loop = asyncio.get_running_loop()
    call = functools.partial(node.call, _WORK, returns=str, timeout=deadline_s, policy=Policy(**policy))
    answered_by: collections.Counter[str] = collections.Counter()
    slices = [0] * math.ceil((seconds + deadline_s) / SLICE_S + 1)
    began_at = loop.time()

    async def request() -> None:
        answered_by[await call()] += 1
        index = int((loop.time() - began_at) / SLICE_S)
        slices.extend([0] * (index + 1 - len(slices)))  # a stalled process ends its calls later than planned
        slices[index] += 1

    offered = await offer(request, poisson(rate, seconds, random.Random(seed)))
    return {
        "outcomes": dict(offered.outcomes),
        "durations_s": offered.durations_s,
        "answered_by": dict(answered_by),
        "slices": slices,
    }
