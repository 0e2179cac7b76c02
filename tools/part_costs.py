"""`bench parts`: the cost of an observer, of an interceptor, and of parts that nobody uses, beside a released commit.

Each figure comes from a child process that runs this file against one source tree, through the public API only.
"""

import argparse
import asyncio
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

__all__ = ("run",)

_RELEASED: Final = "30fc6cd"
_MESSAGES: Final = 50  # in one timed block: short enough that most blocks are not interrupted
_TURNS: Final = 25
_SETS: Final = 5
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
    from tools.against import unpacked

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
    """Medians over several sets of fresh nodes, because each node's memory layout shifts its speed."""
    import fdn

    hooks: dict[str, dict[str, Any]] = {"interceptor": {"interceptors": [fdn.Interceptor()]}}
    if hasattr(fdn, "Observer"):  # both of its empty methods are really called; `noise` has no hook at all
        hooks = {"observer": {"observers": [fdn.Observer()]}, "noise": {}, **hooks}
    figures: dict[str, float] = {}
    for hook, options in hooks.items():
        sets = [await _added_ns(options) for _ in range(1 if hook == "interceptor" else _SETS)]
        figures |= {f"{hook}_{path}_ns": statistics.median(each[path] for each in sets) for path in sets[0]}
    return {f"{hook}_ns": figures[f"{hook}_call_def_ns"] for hook in hooks} | figures


async def _added_ns(options: dict[str, Any]) -> dict[str, float]:
    """What `options` add per message and side, by path.

    Casts and events cross the in-memory transport. Calls go to the own node: a round trip's noise would hide the cost.
    """
    import fdn
    from fdn.testing import Cluster

    handled: list[int] = []

    def plain(number: int) -> None:
        handled.append(number)

    async def coroutine(number: int) -> None:
        handled.append(number)

    async def block_ns(cluster: Cluster, verb: str, target: str) -> float:
        send = getattr(cluster[0 if verb == "call" else 1], verb)
        handled.clear()
        began = time.thread_time_ns()
        for number in range(_MESSAGES):
            await send(target, number)
        while len(handled) < _MESSAGES:  # noqa: ASYNC110 - an event would add work to the timed handlers
            await asyncio.sleep(0)
        return (time.thread_time_ns() - began) / _MESSAGES

    app = fdn.App()
    for kind, handler in (("def", plain), ("async", coroutine)):
        app.service(kind)(handler)
        app.subscribe(kind)(handler)
    added = {}
    async with Cluster() as bare, Cluster() as hooked:
        for cluster, given in ((bare, {}), (hooked, options)):
            await cluster.start("n1", app, **given)
            await cluster.start("n2", **given)
            await cluster.settle()
        for verb, kind in _PATHS:
            order = (bare, hooked, hooked, bare)
            turns = [[await block_ns(cluster, verb, kind) for cluster in order] for _ in range(_TURNS)]
            added[f"{verb}_{kind}"] = statistics.median((b + c - a - d) / 4 for a, b, c, d in turns)
    return added


if __name__ == "__main__":
    print(json.dumps(asyncio.run(_hook_costs())))
