"""`bench parts`: the cost of an observer, of an interceptor, and of parts that nobody uses, beside a released commit.

Each figure comes from a child process that runs this file against one source tree.
Two identical nodes differ by more than an observer costs, so one pair of nodes runs with and without the observer.
"""

import argparse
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
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, Final

__all__ = ("run",)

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


def run(root: Path, arguments: Sequence[str]) -> int:
    """Measure both trees in turns, and print the medians."""
    from tools.benches.against import unpacked

    parser = argparse.ArgumentParser(prog="python3 -m tools bench parts", description=__doc__)
    parser.add_argument("--json", metavar="FILE", help="write the figures there; - is standard output")
    parser.add_argument("--against", default=_RELEASED, metavar="COMMIT", help=f"compare with it ({_RELEASED})")
    parser.add_argument("--rounds", type=int, default=9, metavar="N", help="processes per figure (9)")
    options = parser.parse_args(arguments)
    if options.rounds < 1:
        parser.error("--rounds: expected at least 1")
    with unpacked(root, options.against) as released:
        trees = (root, released)
        for tree in trees:
            _child(tree, "-c", _IDLE)  # compiles the bytecode
        rounds = [[_child(tree, __file__) | _child(tree, "-c", _IDLE) for tree in trees] for _ in range(options.rounds)]
    new, old = (
        {name: round(statistics.median(each[name] for each in side), 1) for name in side[0]}
        for side in zip(*rounds, strict=True)
    )
    text = json.dumps({**new, "released": {"commit": options.against, "observer_ns": None, **old}}, indent=2)
    if options.json == "-":
        print(text)
        return 0
    if options.json:
        Path(options.json).write_text(text + "\n", encoding="utf-8")
    print(f"{'':<32}{'checkout':>12}{options.against:>12}")
    for name, figure in new.items():
        print(f"{name:<32}{figure:>12}{old.get(name, '-'):>12}")
    return 0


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
                        node._open_requests()
                        node._open_events()
                    await block_ns(verb, kind)  # warms the caches and the interpreter's call sites
                    turn[variant] = await block_ns(verb, kind)
                turns.append(turn)
            for variant in ("observer", "noise"):
                figures[f"{variant}_{verb}_{kind}_ns"] = statistics.median(it[variant] - it["bare"] for it in turns)
    return figures


def _two_empty_calls_ns(observer: Any) -> float:
    """What the interpreter takes for `begin` and `end` in a tight loop: no observer in Python costs less."""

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
