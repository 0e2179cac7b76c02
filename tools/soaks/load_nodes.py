"""The processes of `soak storm` and `soak capacity`: an instance of one kind of service, and an open-loop caller."""

import asyncio
import collections
import contextlib
import json
import random
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from typing import Any, Final

import fdn
from fdn.bench.open_loop import poisson
from fdn.bench.worker import BenchProcess, serve_commands_async

__all__ = ("KINDS", "SERVICE", "burn", "pair", "start")

SERVICE: Final = "work"
KINDS: Final = {
    "waiting": "async def, waits 40 ms, concurrency=8",
    "computing": "def on the event loop, computes for 4 ms",
    "threads": "def, blocks for 10 to 30 ms, threads=4",
    "processes": "def, computes for 3 ms and blocks for 17 ms, processes=2",
    "mixed": "async def, computes for 3 ms and waits 20 ms",
    "locked": "async def, waits 5 ms and then holds a lock for 10 ms",
}


def start(module: str, role: str, **arguments: Any) -> BenchProcess:
    """Start a role of a module of `tools` as a process that takes commands from the soak."""
    return BenchProcess(role, (sys.executable, "-m", module), **arguments)


@contextlib.contextmanager
def pair(kind: str) -> Iterator[tuple[BenchProcess, BenchProcess]]:
    """Start one instance and one caller."""
    with (
        start(__name__, "instance", kind=kind) as server,
        start(__name__, "caller", join=server.ready["endpoint"]) as client,
    ):
        yield server, client


def burn(seconds: float) -> None:
    """Use processor time."""
    until = time.thread_time() + seconds
    while time.thread_time() < until:
        sum(range(200))


def _in_process() -> None:
    burn(0.003)
    time.sleep(0.017)


def _app(kind: str, state: dict[str, float]) -> fdn.App:
    app, lock = fdn.App("load"), asyncio.Lock()

    @fdn.idempotent
    async def waiting() -> None:
        state["begun"] += 1
        await asyncio.sleep(0.04 * state["slow"])

    async def mixed() -> None:
        burn(0.003)
        await asyncio.sleep(0.02)

    async def locked() -> None:
        await asyncio.sleep(0.005)
        async with lock:
            await asyncio.sleep(0.01)

    def computing() -> None:
        burn(0.004)

    def blocking() -> None:
        time.sleep(random.uniform(0.01, 0.03))

    handlers: dict[str, tuple[Any, dict[str, Any]]] = {
        "waiting": (waiting, {"concurrency": 8}),
        "computing": (computing, {}),
        "threads": (blocking, {"threads": 4}),
        "processes": (_in_process, {"processes": 2}),
        "mixed": (mixed, {}),
        "locked": (locked, {}),
    }
    app.service(SERVICE, **handlers[kind][1])(handlers[kind][0])
    return app


async def _instance(kind: str) -> None:
    state = {"slow": 1.0, "begun": 0.0}

    async def on_order(order: dict[str, Any]) -> dict[str, Any]:
        state["slow"] = order["slow"]
        return state

    async with fdn.Node(_app(kind, state), name="instance", bind="tcp://127.0.0.1:0", preset="wan") as node:
        await node.metrics.query("fdn_messages_total")  # starts the history
        await serve_commands_async({"endpoint": node.endpoint}, on_order)


async def _caller(join: str) -> None:
    async with fdn.Node(name="caller", bind="tcp://127.0.0.1:0", join=[join], preset="wan") as node:
        await node.call(SERVICE, timeout=30)
        await serve_commands_async({}, lambda order: _offer(node, **order))


async def _offer(
    node: fdn.Node,
    order: str,
    rates: Sequence[float],
    step_s: float,
    limit_s: float,
    policy: dict[str, Any] | None = None,
    priorities: Sequence[int] = (0,),
) -> dict[str, Any]:
    """Call at each of `rates` for `step_s`. Returns the answers of each step, by the time of their arrival."""
    loop, rng = asyncio.get_running_loop(), random.Random(1)
    chosen = None if policy is None else fdn.Policy(**policy)
    answers: dict[int, list[tuple[int, float]]] = collections.defaultdict(list)
    offered = [collections.Counter[int]() for _ in rates]
    began = loop.time()

    async def call(due_at: float, priority: int) -> None:
        with contextlib.suppress(fdn.Error):
            await node.call(SERVICE, timeout=limit_s, policy=chosen, priority=priority)
            answers[int((loop.time() - began) / step_s)].append((priority, loop.time() - due_at))

    async with asyncio.TaskGroup() as calls:
        for step, rate in enumerate(rates):
            for offset_s in poisson(rate, step_s, rng):
                due_at, priority = began + step * step_s + offset_s, rng.choice(priorities)
                await asyncio.sleep(due_at - loop.time())
                offered[step][priority] += 1
                calls.create_task(call(due_at, priority))
    return {
        "steps": [
            {
                "offered": counts,
                "answered": collections.Counter(priority for priority, _ in answers[step]),
                "median_s": statistics.median([took_s for _, took_s in answers[step]] or [limit_s]),
            }
            for step, counts in enumerate(offered)
        ]
    }


if __name__ == "__main__":
    asyncio.run((_instance if sys.argv[1] == "instance" else _caller)(**json.loads(sys.argv[2])))
