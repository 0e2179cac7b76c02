"""The workers of the key-value benchmark: voters, and a non-voting member that writes to the store."""

import asyncio
import time
from collections.abc import Mapping
from typing import Any, Final

from fdn.bench.node_routines import serve
from fdn.bench.nodes import CLUSTER
from fdn.bench.round_statistics import latency
from fdn.bench.worker import serve_commands_async
from fdn.node import Node
from fdn.settings import ConsensusSettings, Settings

__all__ = ("settings_of", "voter", "wait_for_voters", "writer")

_FORMATION_TIMEOUT_S: Final = 30.0
_POLL_S: Final = 0.05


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
        await wait_for_voters(node, voters)
        await serve_commands_async({}, lambda command: _COMMANDS[command.pop("order")](node, **command))


async def wait_for_voters(node: Node, voters: int) -> None:
    """Return when this node sees the given number of live voters, one of them the leader."""
    async with asyncio.timeout(_FORMATION_TIMEOUT_S):
        while True:
            roles = [
                it.raft_status.role for it in node.members() if it.raft_status is not None and it.status == "alive"
            ]
            if roles.count("leader") == 1 and roles.count("voter") == voters - 1:
                return
            await asyncio.sleep(_POLL_S)


async def _sequential_writes(node: Node, size: int, seconds: float) -> dict[str, Any]:
    value, put, clock = bytes(size), node.kv.put, time.perf_counter
    durations_s: list[float] = []
    ends_at = clock() + seconds
    while (started := clock()) < ends_at:
        await put(f"bench/{len(durations_s) % 1000}", value)
        durations_s.append(clock() - started)
    return latency(durations_s)


async def _concurrent_writes(node: Node, size: int, seconds: float, in_flight: int) -> dict[str, Any]:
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


_COMMANDS: Final[Mapping[str, Any]] = {"latency": _sequential_writes, "many": _concurrent_writes}
