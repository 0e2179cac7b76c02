"""Restate's side of `bench work`: `SERVER_PROGRAM SECONDS`. It starts itself again as `worker`.

Restate has fixed ports, and sends telemetry by default. So this program needs a network namespace that has only
loopback, and turns the telemetry off.
"""

import asyncio
import contextlib
import json
import os
import sys
import tempfile
from typing import Any, Final

import aiohttp
import hypercorn.asyncio
import restate

from fdn.hosting.processes.launcher import launch
from tools.benches.peers.work_load import measure_async

__all__ = ()

_INGRESS: Final = "http://127.0.0.1:8080"
_ADMIN: Final = "http://127.0.0.1:9070"
_WORKER: Final = "127.0.0.1:9080"
_SETTINGS: Final = {"RESTATE_DISABLE_TELEMETRY": "true", "RESTATE_DEFAULT_NUM_PARTITIONS": "8", "RUST_LOG": "warn"}
_START_S: Final = 60.0


async def _next(value: int) -> int:
    return value + 1


async def _task(_: restate.Context, value: int) -> int:
    return value + 1


async def _workflow(context: restate.Context, value: int) -> int:
    value -= 2
    for _ in range(3):
        value = await context.run_typed("next", _next, value=value)
    return value


async def _add(context: restate.ObjectContext) -> int:
    count: int = (await context.get("count") or 0) + 1
    context.set("count", count)
    return count


async def _work() -> None:
    jobs, counter = restate.Service("jobs"), restate.VirtualObject("counter")
    jobs.handler(name="task")(_task)
    jobs.handler(name="workflow")(_workflow)
    counter.handler(name="add")(_add)
    limits = {"h2_max_concurrent_streams": 1000, "keep_alive_max_requests": 10**9}
    await hypercorn.asyncio.serve(restate.app([jobs, counter]), hypercorn.Config.from_mapping(bind=[_WORKER], **limits))


async def _measure(seconds: float) -> dict[str, Any]:
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), raise_for_status=True) as http:

        async def post(url: str, value: object = None) -> Any:
            without = ["Content-Type"] if value is None else []
            async with http.post(url, json=value, skip_auto_headers=without) as answer:
                return await answer.json()

        async with asyncio.timeout(_START_S):
            while True:
                with contextlib.suppress(aiohttp.ClientError):
                    await post(f"{_ADMIN}/deployments", {"uri": f"http://{_WORKER}", "force": True})
                    await post(f"{_INGRESS}/jobs/task", 0)
                    break
                await asyncio.sleep(0.5)
        await asyncio.sleep(3)  # its partitions elect their leaders
        return await measure_async(
            os.getpid(),
            seconds,
            lambda value: post(f"{_INGRESS}/jobs/task", value),
            lambda value: post(f"{_INGRESS}/jobs/workflow", value),
            lambda key: post(f"{_INGRESS}/counter/{key}/add"),
        )


def _main(program: str, seconds: str = "") -> None:
    if program == "worker":
        asyncio.run(_work())
        return
    with open("/proc/self/net/route") as routes:
        if len(routes.readlines()) > 1:
            sys.exit("Restate runs only in a network namespace without routes; use `python3 -m tools bench work`")
    with tempfile.TemporaryDirectory(prefix="fdn-restate-") as folder, contextlib.ExitStack() as running:
        serve = [program, "--no-logo", "--bind-ip", "127.0.0.1", "--listen-mode", "tcp", "--base-dir", folder]
        for command in (serve, [*sys.orig_argv[:3], "worker"]):
            running.enter_context(launch(command, env=os.environ | _SETTINGS, stdout=sys.stderr))
        print(json.dumps(asyncio.run(_measure(float(seconds)))), flush=True)


if __name__ == "__main__":
    _main(*sys.argv[1:])
