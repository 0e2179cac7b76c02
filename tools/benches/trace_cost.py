"""`bench parts --trace`: the processor time of a member's calls inside `fdn.trace()`, beside calls outside it.

One process calls another over loopback, and both record spans. Short blocks with and without a trace take turns in
random order. Each figure is the median ratio of neighbouring blocks, so a machine of varying speed hardly moves it.
The workers speak the JSON-lines protocol of `BenchProcess`.
"""

import asyncio
import contextlib
import json
import math
import random
import statistics
import sys
import time
from collections.abc import Iterator
from typing import Any, Final

import fdn
from fdn.bench.worker import BenchProcess, reply_and_receive, run_loop, serve_commands_async
from fdn.system_requests.retry import with_retries

__all__ = ("FIGURES", "measure")

# By name: the handler, the calls in flight, and whether each calling task has a trace of its own.
FIGURES: Final = {
    "lone": ("def", 1, False),
    "256": ("def", 256, False),
    "lone_async": ("async", 1, False),
    "256_async": ("async", 256, False),
    "256_traces": ("def", 256, True),
}
_LONE_CALLS: Final = 32  # in one block
_CALLS_PER_TASK: Final = 6  # in one block with several calls in flight
_REPLY_TIMEOUT_S: Final = 120.0  # beyond the duration of a figure
_PAYLOAD: Final = bytes(64)
_ANY_PORT: Final = "tcp://127.0.0.1:0"


def measure(names: tuple[str, ...], seconds: float) -> Iterator[tuple[str, dict[str, Any]]]:
    """Measure each of the named `FIGURES` for `seconds`, and yield it at once."""
    program = (sys.executable, "-m", __name__)
    with (
        BenchProcess("callee", program) as callee,
        BenchProcess("caller", program, join=callee.ready["endpoint"]) as caller,
    ):
        for name in names:
            yield name, caller.request("measure", _REPLY_TIMEOUT_S + seconds, name=name, seconds=seconds)


async def _callee() -> None:
    def echo(data: bytes) -> bytes:
        return data

    async def echo_async(data: bytes) -> bytes:
        return data

    app = fdn.App("trace-cost")
    app.service("def")(echo)
    app.service("async")(echo_async)
    app.service("cpu")(lambda: time.process_time())
    async with fdn.Node(app, bind=_ANY_PORT) as node:
        await asyncio.to_thread(reply_and_receive, {"endpoint": node.endpoint})


async def _caller(join: str) -> None:
    async with fdn.Node(bind=_ANY_PORT, join=[join], stateless=True) as node:
        await with_retries(lambda: node.call("cpu"), 0.05, when=lambda error: isinstance(error, fdn.errors.NotFound))
        await serve_commands_async({}, lambda command: _figure(node, command["name"], command["seconds"]))


async def _figure(node: fdn.Node, name: str, seconds: float) -> dict[str, Any]:
    """Return the untraced cost of a call, and the trace's added share with its 95 % interval."""
    pairs: list[dict[bool, float]] = []
    ends_at = time.monotonic() + seconds
    while time.monotonic() < ends_at or not pairs:
        pairs.append({it: await _block_us(node, *FIGURES[name], it) for it in random.sample((False, True), 2)})
    added = sorted(100 * (pair[True] / pair[False] - 1) for pair in pairs)
    # The sign test gives the ranks that bound a median.
    rank = max(0, math.floor(len(added) / 2 - 0.98 * math.sqrt(len(added))))
    return {
        "untraced_us": round(statistics.median(pair[False] for pair in pairs), 1),
        "added_percent": round(statistics.median(added), 1),
        "from": round(added[rank], 1),
        "to": round(added[-1 - rank], 1),
        "pairs": len(pairs),
    }


async def _block_us(node: fdn.Node, target: str, in_flight: int, has_own_traces: bool, is_traced: bool) -> float:
    """Return the processor time per call of both processes, in one block of calls."""
    calls = _LONE_CALLS if in_flight == 1 else _CALLS_PER_TASK
    start = asyncio.Event()

    async def keep_calling() -> None:
        await start.wait()
        for _ in range(calls):
            await node.call(target, _PAYLOAD, returns=bytes)

    # A task inherits the trace in which it is created. Beginning a trace is no cost of a call, so it is not timed.
    tasks = []
    for group in [1] * in_flight if has_own_traces else [in_flight]:
        with fdn.trace() if is_traced else contextlib.nullcontext():
            tasks += [asyncio.create_task(keep_calling()) for _ in range(group)]
    before_s = await node.call("cpu", returns=float) + time.process_time()
    start.set()
    await asyncio.gather(*tasks)
    used_s = time.process_time() + await node.call("cpu", returns=float) - before_s
    return used_s / (calls * in_flight) * 1e6


if __name__ == "__main__":
    run_loop(lambda: _callee() if sys.argv[1] == "callee" else _caller(**json.loads(sys.argv[2])))
