"""`bench parts`: the cost of an observer, of an interceptor, and of unused parts, beside a released commit.

Each figure comes from a child process that runs this file against one source tree.
Two identical nodes differ by more than an observer costs, so one pair of nodes runs with and without the observer.
`--trace` measures the cost of a trace instead: see `tools.benches.trace_cost`.
`--steps` counts the Python work of a call instead: see `tools.benches.call_steps`.
"""

import asyncio
import contextlib
import gc
import json
import os
import random
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

__all__ = ("run", "verdict")

_ROOT: Final = Path(__file__).parents[2]
_RELEASED: Final = "30fc6cd"
# Messages in one timed block. A switch rebinds `cast` and `publish`, and the interpreter needs a longer block to adapt.
_MESSAGES: Final = {"call": 25, "cast": 200, "publish": 200}
_MESSAGES_PER_PATH: Final = 20_000
_INTERCEPTOR_TURNS: Final = 15
_PATHS: Final = tuple((verb, kind) for verb in ("call", "cast", "publish") for kind in ("def", "async"))
_IDLE: Final = """
import time
began = time.process_time()
import fdn
fdn.Node, fdn.App
import_ms = (time.process_time() - began) * 1000
import asyncio, json, os, subprocess
async def main():
    async with fdn.Node():
        await asyncio.sleep(0.2)
        kib = int(subprocess.check_output(["ps", "-o", "rss=", "-p", str(os.getpid())]))
        print(json.dumps({"idle_import_ms": import_ms, "idle_rss_mb": kib / 1024}))
asyncio.run(main())
"""


def verdict(result: Mapping[str, Any]) -> dict[str, str]:
    """Demand the figures of both trees."""
    from tools.runs import MEASURED, Targets  # here, because the child processes run this file without `tools`

    names = ("interceptor_ns", "idle_import_ms", "idle_rss_mb")
    return Targets(dict.fromkeys(("observer_ns", *names, *(f"released.{it}" for it in names)), MEASURED))(result)


def run(arguments: Sequence[str]) -> int:
    """Measure both trees in turns, and print the medians."""
    from tools.benches import call_steps, trace_cost
    from tools.benches.against import unpacked
    from tools.runs import RunParser, announce, report, say, table

    parser = RunParser("bench parts", __doc__, json_file=True)
    parser.option("--against", _RELEASED, "the commit to compare with")
    parser.option("--rounds", 9, "processes per figure", least=1)
    parser.names("--trace", trace_cost.FIGURES, "measure only the cost of a trace, for these calls in flight")
    parser.option("--duration", 15.0, "seconds of each figure of --trace")
    parser.names("--steps", call_steps.FIGURES, "count only the function calls and byte codes of these calls")
    options = parser.parse_args(arguments)
    if options.trace or options.steps:
        figures: dict[str, Mapping[str, Any]] = {}
        for name, figure in (
            trace_cost.measure(options.trace, options.duration) if options.trace else call_steps.measure(options.steps)
        ):
            figures[name] = figure
            say(f"{name}: {figure}")
        return report(options.json, figures, {}, table)
    with unpacked(_ROOT, options.against) as released:
        trees = (_ROOT, released)
        for tree in trees:
            _child(tree, "-c", _IDLE)  # compiles the bytecode
        sides = dict(zip(("checkout", options.against), trees, strict=True))
        rounds = [
            [announce(name, _child(tree, __file__) | _child(tree, "-c", _IDLE)) for name, tree in sides.items()]
            for _ in range(options.rounds)
        ]
    new, old = (
        {name: round(statistics.median(each[name] for each in side), 1) for name in side[0]}
        for side in zip(*rounds, strict=True)
    )
    result = {**new, "released": {"commit": options.against, "observer_ns": None, **old}}
    rows = {name: {"checkout": figure, options.against: old.get(name)} for name, figure in new.items()}
    return report(options.json, result, verdict(result), lambda _: table(rows))


def _child(tree: Path, *arguments: str) -> dict[str, float]:
    environment = os.environ | {"PYTHONPATH": str(tree), "PYTHONDONTWRITEBYTECODE": ""}
    figures: dict[str, float] = json.loads(
        subprocess.check_output([sys.executable, "-P", *arguments], env=environment, timeout=600)
    )
    return figures


async def _hook_costs() -> dict[str, float]:
    """Nanoseconds per message and side, by hook and path."""
    import fdn

    figures: dict[str, float] = {}
    if hasattr(fdn, "Observer"):

        class Empty(fdn.Observer):
            def begin(self, activity: str, target: str, envelope: object) -> None: ...

            def end(self, token: object, peer: str, error: object) -> None: ...

        figures = await _observer_costs(Empty()) | {"two_empty_calls_ns": _two_empty_calls_ns(Empty())}
    async with _pair() as (_, bare), _pair(interceptors=[fdn.Interceptor()]) as (_, hooked):
        for verb, kind in _PATHS:
            added = [await hooked(verb, kind) - await bare(verb, kind) for _ in range(_INTERCEPTOR_TURNS)]
            figures[f"interceptor_{verb}_{kind}_ns"] = statistics.median(added)
    return {name.replace("_call_def", ""): ns for name, ns in figures.items() if "_call_def" in name} | figures


async def _observer_costs(observer: object) -> dict[str, float]:
    """Time blocks with and without `observer`. `noise` compares two blocks without it."""
    figures, rng = {}, random.Random()
    async with _pair(observers=[observer]) as (nodes, block_ns):
        # Reading `__dict__` would slow an object down, so the holders are found by attribute name.
        holders = [
            (each, name)
            for each in gc.get_objects()
            if str(type(each).__module__).startswith("fdn.")
            for name in ("observer", "_observer")
            if getattr(each, name, None) is observer
        ]
        for verb, kind in _PATHS:
            turns = []
            for _ in range(_MESSAGES_PER_PATH // _MESSAGES[verb]):
                turn = {}
                for variant in rng.sample(("observer", "noise", "bare"), 3):  # a fixed order would meet periodic work
                    for holder, name in holders:
                        setattr(holder, name, observer if variant == "observer" else None)
                    for node in nodes:
                        node._enable_calls()
                        node._enable_publish()
                    await block_ns(verb, kind)  # warms the caches and the interpreter's call sites
                    turn[variant] = await block_ns(verb, kind)
                turns.append(turn)
            for variant in ("observer", "noise"):
                figures[f"{variant}_{verb}_{kind}_ns"] = statistics.median(it[variant] - it["bare"] for it in turns)
    return figures


def _two_empty_calls_ns(observer: Any) -> float:
    """Return the time of `begin` and `end` in a tight loop: the lower bound for an observer in Python."""

    def turn() -> float:
        began = time.thread_time_ns()
        for _ in range(1000):
            pass
        between = time.thread_time_ns()
        for _ in range(1000):
            observer.end(observer.begin("call.in", "", None), "", None)
        return (time.thread_time_ns() - between - (between - began)) / 1000

    return statistics.median(turn() for _ in range(200))


@contextlib.asynccontextmanager
async def _pair(**options: Any) -> AsyncIterator[tuple[Sequence[Any], Callable[[str, str], Awaitable[float]]]]:
    """Yield two nodes, and a function that times one block in nanoseconds of thread CPU time per message and side.

    Casts and events cross the in-memory transport. Calls go to the own node: a round trip's noise would hide the cost.
    """
    import fdn
    from fdn.testing import Cluster

    handled: list[int] = []

    def plain(number: int) -> None:
        handled.append(number)

    async def coroutine(number: int) -> None:
        handled.append(number)

    async def block_ns(verb: str, target: str) -> float:
        send = getattr(nodes[0 if verb == "call" else 1], verb)
        count = _MESSAGES[verb]
        handled.clear()
        await asyncio.sleep(0)  # calls to the own node never yield to its heartbeats
        began = time.thread_time_ns()
        for number in range(count):
            await send(target, number)
        while len(handled) < count:  # noqa: ASYNC110 - an event would add work to the timed handlers
            await asyncio.sleep(0)
        return (time.thread_time_ns() - began) / count / 2

    app = fdn.App()
    for kind, handler in (("def", plain), ("async", coroutine)):
        app.service(kind)(handler)
        app.subscribe(kind)(handler)
    async with Cluster() as cluster:
        nodes = [await cluster.start("n1", app, **options), await cluster.start("n2", **options)]
        await cluster.settle()
        yield nodes, block_ns


if __name__ == "__main__":
    print(json.dumps(asyncio.run(_hook_costs())))
