"""Calls of actors on three real nodes beside Ray's, and the memory that a million stored actors cost.

Like Ray's client, fdn's client has 256 calls under way. fdn syncs each saved call on a majority of three copies.
Ray saves nothing. `actor_mb_growth` is a node's largest growth in memory between a fifth of the actors and all of them.
"""

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import psutil

import fdn
from fdn.testing import ProcessCluster
from tools.peers import environment
from tools.progress import StepFailedError

__all__ = ("measure",)

_ROOT: Final = Path(__file__).parents[1]
_IN_FLIGHT: Final = 256
_STORED: Final = 1_000_000
_QUICK_STORED: Final = 10_000
_RAY_S_MAX: Final = 180.0


def measure(quick: bool = False) -> dict[str, Any]:
    """Return the figures. Without Ray, `ray_left_out` gives the reason instead of the ratios."""
    seconds = 3.0 if quick else 8.0
    with ProcessCluster() as cluster:
        cluster.start(3, "--expect", "3", app="tools.actors_app:app")
        figures = asyncio.run(_measure(cluster, seconds, _QUICK_STORED if quick else _STORED))
    figures |= _ray(seconds)
    if rate := figures.get("ray_calls_per_s"):
        figures["actor_to_ray"] = round(figures["saved_calls_per_s"] / rate, 2)
        figures["unsaved_actor_to_ray"] = round(figures["unsaved_calls_per_s"] / rate, 2)
    return figures


async def _measure(cluster: ProcessCluster, seconds: float, stored: int) -> dict[str, Any]:
    async with fdn.Client(cluster[0].endpoint, cluster=cluster.name, timeout=60) as client:
        figures = {
            "saved_calls_per_s": await _rate(lambda _: client.actor("counter", "one").add(), seconds),
            "unsaved_calls_per_s": await _rate(lambda _: client.actor("memory", "one").add(), seconds),
            "saved_calls_256_actors_per_s": await _rate(lambda key: client.actor("counter", key).add(), seconds),
        }

        async def store(keys: range) -> list[int]:
            async def each(first: int) -> None:
                for key in keys[first::_IN_FLIGHT]:
                    await client.actor("brief", key).add()

            await asyncio.gather(*map(each, range(_IN_FLIGHT)))
            return [psutil.Process(node.pid).memory_info().rss for node in cluster.nodes]

        began = time.perf_counter()
        early, late = await store(range(stored // 5)), await store(range(stored // 5, stored))
        took_s = time.perf_counter() - began
        if await client.actor("brief", 0).add() != 2:
            raise AssertionError("the first stored actor has lost its state")
    growth = max(after - before for before, after in zip(early, late, strict=True))
    return figures | {
        "stored_actors": stored,
        "actor_starts_per_s": round(stored / took_s),
        "actor_mb_growth": round(growth / 1e6, 1),
    }


async def _rate(add: Callable[[int], Awaitable[int]], seconds: float) -> int:
    await asyncio.gather(*map(add, range(_IN_FLIGHT)))
    began = time.perf_counter()

    async def keep(key: int) -> int:
        calls = last = 0
        while time.perf_counter() - began < seconds:
            if (value := await add(key)) <= last:
                raise AssertionError(f"a counter went from {last} to {value}")
            calls, last = calls + 1, value
        return calls

    return round(sum(await asyncio.gather(*map(keep, range(_IN_FLIGHT)))) / (time.perf_counter() - began))


def _ray(seconds: float) -> dict[str, Any]:
    """Run Ray in namespaces of its own: the network has only loopback, and all its processes end with the first."""
    isolated = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    script = 'ip link set lo up && "$0" -m tools.peers.work_ray "$1"'
    variables = {"PATH": os.environ["PATH"], "PYTHONPATH": str(_ROOT), "OPENBLAS_NUM_THREADS": "1"}
    try:
        subprocess.run([*isolated, "true"], capture_output=True, check=True, timeout=10)
        command = [*isolated, "sh", "-c", script, str(environment.ensure(_ROOT, "ray")), str(seconds)]
        printed = subprocess.check_output(command, env=variables, timeout=_RAY_S_MAX)
    except (OSError, subprocess.SubprocessError, StepFailedError) as error:
        return {"ray_left_out": f"Ray needs its package, root, unshare and ip: {error}".partition("\n")[0]}
    return dict(json.loads(printed.splitlines()[-1]))


if __name__ == "__main__":
    print(json.dumps(measure("--quick" in sys.argv), indent=2))
