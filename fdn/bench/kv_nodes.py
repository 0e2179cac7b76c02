"""The workers of the key-value benchmark: voters, and a non-voting member that writes to the store."""

import asyncio
import time
from collections.abc import Mapping
from typing import Any, Final

from fdn.bench.figures import latency
from fdn.bench.nodes import CLUSTER
from fdn.bench.serving import serve
from fdn.bench.worker import orders_on_loop
from fdn.node import Node
from fdn.settings import ConsensusSettings, Settings

__all__ = ("all_vote", "settings_of", "voter", "writer")

_FORMED_S: Final = 30.0
_LOOK_S: Final = 0.05


def settings_of(endpoint: str, join: str, voters: int, **given: Any) -> Settings:
    """Return a node's settings for a cluster with this number of voters, and no learners."""
    consensus = ConsensusSettings(voters_target=voters, learners_target=0)
    return Settings(cluster=CLUSTER, bind=endpoint, join=(join,) if join else (), consensus=consensus, **given)


def voter(endpoint: str, join: str, voters: int, data_dir: str) -> None:
    """Run a voter until stdin closes."""
    settings = settings_of(endpoint, join, voters, data_dir=data_dir, expect=voters)
    serve(settings=settings)


async def writer(endpoint: str, join: str, voters: int) -> None:
    """Join the cluster, wait until all voters vote, and write on the controller's commands."""
    async with Node(settings=settings_of(endpoint, join, voters)) as node:
        await all_vote(node, voters)
        await orders_on_loop({}, lambda order: _WORK[order.pop("order")](node, **order))


async def all_vote(node: Node, voters: int) -> None:
    """Return when this node sees the given number of live voters, one of them the leader."""
    async with asyncio.timeout(_FORMED_S):
        while True:
            roles = [it.standing.role for it in node.members() if it.standing is not None and it.status == "alive"]
            if roles.count("leader") == 1 and roles.count("voter") == voters - 1:
                return
            await asyncio.sleep(_LOOK_S)


async def _one_at_a_time(node: Node, size: int, seconds: float) -> dict[str, Any]:
    value, put, clock = bytes(size), node.kv.put, time.perf_counter
    durations_s: list[float] = []
    ends_at = clock() + seconds
    while (started := clock()) < ends_at:
        await put(f"bench/{len(durations_s) % 1000}", value)
        durations_s.append(clock() - started)
    return latency(durations_s)


async def _many(node: Node, size: int, seconds: float, in_flight: int) -> dict[str, Any]:
    value, put, clock = bytes(size), node.kv.put, time.perf_counter
    done = 0
    started = clock()

    async def write(number: int) -> None:
        nonlocal done
        while clock() - started < seconds:
            await put(f"bench/{number}", value)
            done += 1

    await asyncio.gather(*(write(number) for number in range(in_flight)))
    return {"writes": done, "elapsed_s": clock() - started}


_WORK: Final[Mapping[str, Any]] = {"latency": _one_at_a_time, "many": _many}
