"""The workers of the overload benchmark: a server with CPU-bound handlers, and the nodes that overload it."""

import collections
import functools
import os
import random
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

from fdn.app import App
from fdn.bench.node_routines import await_count, closed_loop, serve
from fdn.bench.nodes import CLUSTER
from fdn.bench.open_loop import poisson, run_open_loop
from fdn.bench.worker import run_loop, serve_commands_async, timed_range
from fdn.node import Node
from fdn.settings import Settings
from fdn.settings.fields import TEMPORARY

__all__ = ("client", "server", "spin")

_WORKERS: Final = 4  # the concurrency of the `async def` handler
_IDLE_TIMEOUT_S: Final = 1.0
_POLL_S: Final = 0.002
_TALLY_TIMEOUT_S: Final = 60.0
_WAITING_CASTS_MAX: Final = 4096  # with this many casts blocked, a client drops further casts without sending them


def spin(seconds: float) -> None:
    """Use the processor for the given time."""
    ends_at = time.thread_time() + seconds
    while time.thread_time() < ends_at:
        pass


def server(endpoint: str, work_s: float) -> None:
    """Serve at `endpoint` until stdin closes. Each request costs `work_s` of CPU time."""
    _pin_cores(is_server=True)
    app = App("bench")
    done: collections.Counter[str] = collections.Counter()

    @app.service("bench.def")
    def work(number: int) -> int:
        spin(work_s)
        done["def"] += 1
        return number

    @app.service("bench.async", concurrency=_WORKERS)
    async def work_async(number: int) -> int:
        spin(work_s)
        done["async"] += 1
        return number

    @app.actor("bench.actor")
    class Worker:
        async def work(self, number: int) -> int:
            spin(work_s)
            done["actor"] += 1
            return number

    @app.service("bench.done")
    async def tally(handler: str, expected: int) -> int:
        """Return the number of executed requests, once it has reached `expected` or stopped growing."""
        await await_count(lambda: done[handler], expected, _POLL_S, _IDLE_TIMEOUT_S)
        return done[handler]

    # Actors need a disk.
    serve(app, settings=Settings(name="server", cluster=CLUSTER, bind=endpoint, data_dir=TEMPORARY))


def client(endpoint: str, join: str, seed: int) -> None:
    """Join the server, and generate load on the controller's commands."""
    _pin_cores(is_server=False)

    async def main() -> None:
        settings = Settings(name=f"client-{seed}", cluster=CLUSTER, bind=endpoint, join=(join,))
        async with Node(settings=settings) as node:
            work: dict[str, Callable[..., Awaitable[dict[str, Any]]]] = {
                "capacity": _capacity,
                "calls": functools.partial(_calls, rng=random.Random(seed)),
                "casts": functools.partial(_casts, rng=random.Random(seed)),
                "done": _done,
            }
            await serve_commands_async({}, lambda command: work[command.pop("order")](node, **command))

    run_loop(main)


def _pin_cores(*, is_server: bool) -> None:
    """Pin the server to one half of the cores, and the clients to the other.

    Otherwise the clients' doubled load would take CPU time from the server, and lower its capacity.
    """
    if sys.platform == "linux" and len(cores := sorted(os.sched_getaffinity(0))) > 1:
        half = len(cores) // 2
        os.sched_setaffinity(0, cores[:half] if is_server else cores[half:])


def _caller(node: Node, handler: str, timeout_s: float | None) -> Callable[[int], Any]:
    if handler == "actor":
        work: Callable[[int], Any] = node.actor("bench.actor", "hot", timeout=timeout_s).work
        return work
    return functools.partial(node.call, f"bench.{handler}", returns=int, timeout=timeout_s)


async def _capacity(node: Node, handler: str, seconds: float, in_flight: int) -> dict[str, Any]:
    """Run a closed loop, with a constant number of calls in flight."""
    return await closed_loop(_caller(node, handler, None), timed_range(sys.maxsize, seconds, 1), in_flight)


async def _calls(
    node: Node, handler: str, rate: float, seconds: float, deadline_s: float, rng: random.Random
) -> dict[str, Any]:
    """Run an open loop of calls. The first `deadline_s` is not measured, because the queues are still filling."""
    request = functools.partial(_caller(node, handler, deadline_s), 1)
    offered = await run_open_loop(
        request, poisson(rate, deadline_s + seconds, rng), window=(deadline_s, deadline_s + seconds)
    )
    return {"outcomes": dict(offered.outcomes), "durations_s": offered.durations_s}


async def _casts(node: Node, handler: str, rate: float, seconds: float, rng: random.Random) -> dict[str, Any]:
    """Run an open loop of casts.

    fdn promises to deliver a cast only once `await cast(...)` has returned, and only while its link stays up.
    """
    request = functools.partial(node.cast, f"bench.{handler}", 1)
    offered = await run_open_loop(request, poisson(rate, seconds, rng), _WAITING_CASTS_MAX)
    return {"outcomes": dict(offered.outcomes)}


async def _done(node: Node, handler: str, expected: int) -> dict[str, Any]:
    wanted = {"handler": handler, "expected": expected}
    return {"done": await node.call("bench.done", wanted, returns=int, timeout=_TALLY_TIMEOUT_S)}
