"""`bench parts`: the cost of an observer, of an interceptor, and of parts that nobody uses, beside a released commit.

Each figure comes from a child process that runs this file against one source tree, through the public API only.
"""

import argparse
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
_TURNS: Final = 60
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
    """Time nodes that send to themselves. A hook's cost per side is half of what it adds to a message."""
    import asyncio

    import fdn
    from fdn.testing import Cluster

    def plain(number: int) -> None:
        pass

    async def coroutine(number: int) -> None:
        pass

    app = fdn.App()
    for kind, handler in (("def", plain), ("async", coroutine)):
        app.service(kind)(handler)
        app.subscribe(kind)(handler)
    hooks: dict[str, dict[str, Any]] = {"interceptor": {"interceptors": [fdn.Interceptor()]}}
    if hasattr(fdn, "Observer"):
        hooks = {"observer": {"observers": [fdn.Observer()]}, **hooks}  # both empty methods are really called

    async def block_ns(node: fdn.Node, verb: str, target: str) -> float:
        send = getattr(node, verb)
        began = time.thread_time_ns()
        for number in range(_MESSAGES):
            await send(target, number)
        await asyncio.sleep(0)  # the workers run
        return (time.thread_time_ns() - began) / _MESSAGES

    figures = {}
    async with Cluster(app=app) as cluster:
        bare = await cluster.start(join=[])
        for hook, options in hooks.items():
            hooked = await cluster.start(join=[], **options)
            for verb, kind in _PATHS:
                order = (bare, hooked, hooked, bare)
                turns = [[await block_ns(node, verb, kind) for node in order] for _ in range(_TURNS)]
                figures[f"{hook}_{verb}_{kind}_ns"] = statistics.median((b + c - a - d) / 4 for a, b, c, d in turns)
    return {f"{hook}_ns": figures[f"{hook}_call_def_ns"] for hook in hooks} | figures


if __name__ == "__main__":
    import asyncio

    print(json.dumps(asyncio.run(_hook_costs())))
