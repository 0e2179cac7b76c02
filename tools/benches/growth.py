"""`bench growth`: whether the cost of one operation stays the same among 10, 100 and 1,000 names.

Two nodes run in this process and talk over loopback. The cost is the processor time of all threads of both nodes, up to
the moment at which the second node knows the result. Sizes take turns, and the cheapest round counts,
because other work on the machine only adds time.
"""

import asyncio
import contextlib
import gc
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final

import fdn
from tools.runs import Targets, announce, at_most, table

__all__ = ("lay_out", "measure", "summarise", "verdict")

_SIZES: Final = (10, 100, 1000)
_RATIO_MAX: Final = 1.5
_CALLS: Final = 200


verdict: Final = Targets({"operations.*.ratio": at_most(_RATIO_MAX)})


def measure(rounds: int, sizes: Sequence[int] = _SIZES) -> dict[str, Any]:
    """The result of `summarise` for every operation."""
    asyncio.run(_round(sizes[0]))  # imports and caches would flatter the ratios
    runs = [[announce(f"{size} names, µs", asyncio.run(_round(size))) for size in sizes] for _ in range(rounds)]
    costs = {name: [min(run[place][name] for run in runs) for place in range(len(sizes))] for name in runs[0][0]}
    return summarise(sizes, costs)


def summarise(sizes: Sequence[int], costs: Mapping[str, Sequence[float]]) -> dict[str, Any]:
    """Each operation's microseconds a unit, and its ratio: the worst quotient of a size's cost and a smaller size's."""
    operations: dict[str, dict[str, Any]] = {
        name: {
            "us_per_unit": {f"{size // sizes[0]}x": round(cost, 1) for size, cost in zip(sizes, row, strict=True)},
            "ratio": round(max(row[place] / min(row[:place]) for place in range(1, len(row))), 2),
        }
        for name, row in costs.items()
    }
    result = {"sizes": [*sizes], "operations": operations, "ratio_max": _RATIO_MAX}
    return result | {"passed": not verdict(result)}


def lay_out(result: Mapping[str, Any]) -> list[str]:
    """Return one row for each operation: the microseconds of a unit at each size, and the ratio."""
    return table({name: it["us_per_unit"] | {"ratio": it["ratio"]} for name, it in result["operations"].items()})


async def _round(size: int) -> dict[str, float]:
    costs: dict[str, float] = {}
    names = [f"shop.s{number}" for number in range(size)]
    unknown = [f"shop.t{number}" for number in range(_CALLS)]
    async with asyncio.timeout(300), fdn.Node(name="n1") as node, fdn.Node(name="n2", join=[node.endpoint]) as peer:

        async def timed(title: str, step: Callable[[str], object], each: Sequence[str], services: int) -> None:
            gc.collect()
            began = time.process_time()
            for name in each:
                result = step(name)
                await (result if isinstance(result, Awaitable) else asyncio.sleep(0))
            while len(peer.registry.services()) != services:  # noqa: ASYNC110 - a watch would add to the cost
                await asyncio.sleep(0.01)
            costs[title] = (time.process_time() - began) / len(each) * 1e6

        async def miss(name: str) -> None:
            with contextlib.suppress(fdn.NotFound):
                await peer.call(name, 1)

        await timed("serve", lambda name: node.serve(name, _same), names, size)
        await peer.call(names[0], 1)  # connects
        await timed("call", lambda name: peer.call(name, 1), names[:1] * _CALLS, size)
        await timed("call_unknown", miss, unknown, size)
        await timed("call_unknown_at_node", lambda name: miss(f"{name}@n1"), unknown, size)
        await timed("withdraw", node.withdraw, names, 0)
        await timed("register", lambda name: node.registry.register(name, endpoint="db:5432"), names, size)
        await timed("deregister", node.registry.deregister, names, 0)
        await timed("subscribe", node.subscribe, names, 0)
    return costs


async def _same(value: int) -> int:
    return value
