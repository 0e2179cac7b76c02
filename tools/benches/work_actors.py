"""Calls of actors on three real nodes beside Ray's, and the memory that a million stored actors cost.

Like Ray's driver, the caller is a member with 256 calls under way. A saved call is synced on two of three copies.
Ray saves nothing. The figures that begin with `client_` are those of an `fdn.Client`, whose node passes each call on.

`actor_mb_growth` is a node's largest growth in memory between a fifth of the stored actors and all of them. Calls start
every twentieth of those actors. To save time, this program stores the others as a holder does: by a claim and a commit.
"""

import asyncio
import functools
import json
import os
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any, Final

import msgspec
import psutil

import fdn
from fdn.services.actors.messages import ActorGrant, ClaimActor, CommitActor, pack
from fdn.services.partitions.tenant import partition_of
from fdn.testing import ProcessCluster
from tools.benches.peers import environment
from tools.benches.peers.work_load import LoadMeter
from tools.progress import StepFailedError
from tools.runs import announce

__all__ = ("measure",)

_ROOT: Final = Path(__file__).parents[2]
_IN_FLIGHT: Final = 256
_STORED: Final = 1_000_000
_QUICK_STORED: Final = 10_000
_CALLED_EVERY: Final = 20
_STORING: Final = 1024  # claims and commits under way
_RAY_S_MAX: Final = 180.0


def measure(quick: bool = False) -> dict[str, Any]:
    """Return the figures. Without Ray, `ray_left_out` gives the reason instead of the ratios."""
    seconds = 3.0 if quick else 8.0
    with ProcessCluster() as cluster:
        cluster.start(3, "--expect", "3", app="tools.soaks.actors_app:app")
        figures = asyncio.run(_measure(cluster, seconds, _QUICK_STORED if quick else _STORED))
    figures |= announce("ray", _ray(seconds))
    if rate := figures.get("ray_calls_per_s"):
        figures["actor_to_ray"] = round(figures["saved_calls_per_s"] / rate, 2)
        figures["unsaved_actor_to_ray"] = round(figures["unsaved_calls_per_s"] / rate, 2)
        figures["client_actor_to_ray"] = round(figures["client_saved_calls_per_s"] / rate, 2)
    return figures


async def _measure(cluster: ProcessCluster, seconds: float, stored: int) -> dict[str, Any]:
    async with fdn.Node(join=[cluster[0].endpoint], cluster=cluster.name, bind="tcp://127.0.0.1:0") as node:
        figures = await _rate("saved", lambda _: node.actor("counter", "one", timeout=60).add(), seconds)
        figures |= await _rate("unsaved", lambda _: node.actor("memory", "one", timeout=60).add(), seconds)
        figures |= await _rate("saved_256_actors", lambda key: node.actor("counter", key, timeout=60).add(), seconds)
        async with fdn.Client(cluster[0].endpoint, cluster=cluster.name, timeout=60) as client:
            figures |= await _rate("client_saved", lambda _: client.actor("counter", "one").add(), seconds)
        return figures | announce("stored", await _store(cluster, node, stored))


async def _store(cluster: ProcessCluster, node: fdn.Node, count: int) -> dict[str, Any]:
    partitions: Any = await node._parts.load("partitions")
    calling_s, sizes = 0.0, []

    async def call(key: int, expected: int = 1) -> None:
        if (value := await node.actor("brief", key, timeout=60).add()) != expected:
            raise AssertionError(f"the actor {key} has counted to {value}; expected {expected}")

    async def commit(key: int) -> None:
        ask = functools.partial(partitions.request_tenant, partition_of(actor := f"brief/{key}"), "actors", timeout=60)
        token = msgspec.msgpack.decode(await ask(pack(ClaimActor(actor, 1))), type=ActorGrant).record.token
        await ask(pack(CommitActor(actor, token, 1, 1, pack(1), successor="")))

    for keys in (range(count // 5), range(count // 5, count)):
        await _each(commit, (key for key in keys if key % _CALLED_EVERY), _STORING)
        began = time.perf_counter()
        await _each(call, iter(keys[::_CALLED_EVERY]), _IN_FLIGHT)
        calling_s += time.perf_counter() - began
        sizes.append([psutil.Process(it.pid).memory_info().rss for it in cluster.nodes])
    await _each(functools.partial(call, expected=2), iter(range(0, count, count // 1000 + 1)), _IN_FLIGHT)
    return {
        "stored_actors": count,
        "actors_stored_by_calls": count // _CALLED_EVERY,
        "actor_starts_per_s": round(count // _CALLED_EVERY / calling_s),
        "actor_mb_growth": round(max(late - early for early, late in zip(*sizes, strict=True)) / 1e6, 1),
    }


async def _each(act: Callable[[int], Awaitable[None]], keys: Iterator[int], at_once: int) -> None:
    async def work() -> None:
        for key in keys:
            await act(key)

    await asyncio.gather(*(work() for _ in range(at_once)))


async def _rate(name: str, add: Callable[[int], Awaitable[int]], seconds: float) -> dict[str, float]:
    await asyncio.gather(*map(add, range(_IN_FLIGHT)))
    meter = LoadMeter(os.getpid(), seconds)

    async def keep(key: int) -> None:
        last = 0
        while meter.runs():
            began, value = time.perf_counter(), await add(key)
            meter.count(began, max(last, value - 1), value)  # other callers add too, so the value only has to rise
            last = value

    await asyncio.gather(*map(keep, range(_IN_FLIGHT)))
    found = announce(name, meter.figures())
    return {f"{name}_calls_per_s": found["per_s"], f"{name}_cpu_ms": found["cpu_ms"]}


def _ray(seconds: float) -> dict[str, Any]:
    """Run Ray in namespaces of its own: the network has only loopback, and all its processes end with the first."""
    variables = {"PATH": os.environ["PATH"], "PYTHONPATH": str(_ROOT), "OPENBLAS_NUM_THREADS": "1"}
    try:
        python = str(environment.ensure(_ROOT, "ray"))
        command = environment.isolated([python, "-m", "tools.benches.peers.work_ray", str(seconds)])
        printed = subprocess.check_output(command, env=variables, timeout=_RAY_S_MAX)
    except (OSError, subprocess.SubprocessError, StepFailedError) as error:
        return {"ray_left_out": f"Ray needs its package, root, unshare and ip: {error}".partition("\n")[0]}
    return dict(json.loads(printed.splitlines()[-1]))


if __name__ == "__main__":
    print(json.dumps(measure("--quick" in sys.argv), indent=2))
