"""A planted race, and whether its trace shows the causal order that vector clocks prove. Simulated.

Two tellers on different nodes each read a balance from a third node, and write it back increased.
"""

import asyncio
import itertools
import random
from typing import Any, Final

import fdn
from fdn.testing import Cluster, virtual
from tools.runs import announce

__all__ = ("measure",)

_RACES: Final = 100
_LINK_S: Final = 0.002  # each message takes 0.5 to 1.5 times as long
_SKEWS_S: Final = (0, 5)
_Clock = dict[str, int]


def measure() -> dict[str, Any]:
    """Return the figures with equal wall clocks, and with clocks that differ by seconds."""
    rows: dict[str, Any] = {}
    for skew_s in _SKEWS_S:
        title = f"clocks {skew_s} s off"
        _race(skew_s, rows.setdefault(title, {}))
        announce(f"race, {title}", rows[title])
    return rows


class _Bank:
    """The handlers. Each node has a vector clock, and each handler's start is noted with it."""

    def __init__(self) -> None:
        self.balance = 0
        self.starts: dict[str, _Clock] = {}  # by span id
        self.writes: dict[str, bool] = {}  # whether each access writes, by span id
        self._clocks: dict[str, _Clock] = {}

    def _tick(self, node: str, seen: _Clock) -> _Clock:
        own = self._clocks.get(node, {})
        merged = {name: max(own.get(name, 0), seen.get(name, 0)) for name in own | seen}
        self._clocks[node] = merged | {node: merged.get(node, 0) + 1}
        return self._clocks[node]

    async def access(self, request: tuple[_Clock, int | None], context: fdn.Context) -> tuple[_Clock, int]:
        seen, written = request
        clock = self.starts[context.span_id] = self._tick(context.node, seen)
        self.writes[context.span_id] = written is not None
        self.balance = self.balance if written is None else written
        return clock, self.balance

    async def deposit(self, seen: _Clock, node: fdn.Node, context: fdn.Context) -> None:
        clock = self.starts[context.span_id] = self._tick(node.name, seen)
        clock, balance = await node.call("access@n4", [clock, None])
        await node.call("access@n4", [self._tick(node.name, clock), balance + 1])

    async def both(self, gap_s: float, node: fdn.Node, context: fdn.Context) -> str:
        self.starts[context.span_id] = self._tick(node.name, {})
        first = asyncio.create_task(node.call("deposit@n2", self._tick(node.name, {})))
        await asyncio.sleep(gap_s)
        await node.call("deposit@n3", self._tick(node.name, {}))
        await first
        return context.trace_id


@virtual
async def _race(skew_s: int, row: dict[str, float]) -> None:
    bank, app, rng = _Bank(), fdn.App(), random.Random(1)
    for handler in (bank.access, bank.deposit, bank.both):
        app.service(handler.__name__)(handler)
    lost_updates, explained, orders = 0, 0, []
    async with Cluster(4, app=app, parts={"traces": {}}) as cluster:
        for one, other in itertools.combinations(cluster.nodes, 2):
            cluster.slow(one, other, _LINK_S)
        cluster.set_clock("n2", ahead=skew_s)
        cluster.set_clock("n4", behind=skew_s)
        client = cluster.client(0)
        for _ in range(_RACES):
            bank.balance, bank.starts, bank.writes = 0, {}, {}
            trace_id = await cluster[0].call("both@n1", rng.uniform(0, 4 * _LINK_S))
            trace = await client.call("fdn.trace.get", {"trace_id": trace_id}, channel="coordination")
            shown_ms = {span["span_id"]: _handler_start_ms(span) for span in trace["spans"]}
            shown_writes = [bank.writes[span] for span in sorted(bank.writes, key=shown_ms.__getitem__)]
            lost_updates += bank.balance == 1
            explained += (bank.balance == 1) == (shown_writes == [False, False, True, True])
            pairs = itertools.permutations(bank.starts.items(), 2)
            orders.append([shown_ms[one] <= shown_ms[other] for (one, a), (other, b) in pairs if _precedes(a, b)])
    row |= {
        "races": _RACES,
        "lost_updates": lost_updates,
        "outcomes_explained": explained,
        "traces_in_order": sum(map(all, orders)),
        "pairs": sum(map(len, orders)),
        "pairs_in_order": round(sum(map(sum, orders)) / sum(map(len, orders)), 4),
    }


def _precedes(one: _Clock, other: _Clock) -> bool:
    return all(count <= other.get(name, 0) for name, count in one.items())


def _handler_start_ms(span: dict[str, Any]) -> float:
    return float(span["start_ms"] + (span["transit_ms"] or 0) / 2 + span["queued_ms"])
