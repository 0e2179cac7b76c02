"""The topology switch benchmark: it counts lost, duplicated and reordered messages during repeated switches.

All nodes run in this process, on real sockets. Each sends numbered casts to every other, and publishes numbered events
that all get, as fast as asked for, all the time; both are sent at most once, so that nothing repairs a loss.
"""

import asyncio
import contextlib
import dataclasses
import itertools
import time
from collections.abc import AsyncIterator, Callable
from typing import Any, Final

import psutil

import fdn
from fdn.background import cancel_all
from fdn.node import Node
from fdn.settings import OverlaySettings

__all__ = ("SequenceLedger", "SwitchPlan", "measure_switches", "switch_under_traffic")

_ROUND: Final = ("hyparview", "client-server", "full-mesh")
_STILL_S: Final = 5.0  # without a further message for this long, the missing ones are lost
_SINK, _SUBJECT = "bench.sink", "bench.numbers"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SwitchPlan:
    """What is done.

    Attributes:
        nodes: How many.
        rounds: Times that the topology goes from full mesh to HyParView to client-server and back.
        rate: Messages a second that each node sends, of each kind.
        say: Told of what begins.
    """

    nodes: int = 8
    rounds: int = 20
    rate: float = 200.0
    say: Callable[[str], None] = lambda text: None


class SequenceLedger:
    """Numbers that came in by way and sender, each of which counts from 0."""

    def __init__(self) -> None:
        self._next: dict[tuple[str, ...], int] = {}
        self._missing: dict[tuple[str, ...], set[int]] = {}
        self.received = self.duplicated = self.reordered = 0

    def add(self, way: tuple[str, ...], number: int) -> None:
        """One has come."""
        self.received += 1
        expected = self._next.get(way, 0)
        missing = self._missing.setdefault(way, set())
        if number >= expected:
            missing.update(range(expected, number))
            self._next[way] = number + 1
        elif number in missing:
            missing.discard(number)
            self.reordered += 1
        else:
            self.duplicated += 1

    def lost(self, sent: dict[tuple[str, ...], int]) -> int:
        """How many of those that were sent have not come."""
        return sum(count - self._next.get(way, 0) + len(self._missing.get(way, ())) for way, count in sent.items())


@dataclasses.dataclass(slots=True)
class _Traffic:
    """Everything that is sent, and what becomes of it."""

    ledger: SequenceLedger = dataclasses.field(default_factory=SequenceLedger)
    sent: dict[tuple[str, ...], int] = dataclasses.field(default_factory=dict)
    faults: list[str] = dataclasses.field(default_factory=list)

    async def send(self, node: Node, others: list[str], rate: float) -> None:
        """Casts to each in turn, and as many events to all, until cancelled."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        for number, other in zip(itertools.count(), itertools.cycle(others), strict=False):
            way = ("cast", node.name, other)
            count = self.sent.get(way, 0)
            try:
                await node.cast(f"{_SINK}@{other}", [node.name, count])
                self.sent[way] = count + 1
                await node.publish(_SUBJECT, [node.name, number])
                for each in others:
                    self.sent["event", node.name, each] = number + 1
            except fdn.Error as error:
                self.faults.append(f"{node.name} to {other}: {error}")
            await asyncio.sleep(max(0.0, began + (number + 1) / rate - loop.time()))

    async def come_to_rest(self) -> None:
        """Return when nothing more comes in."""
        loop = asyncio.get_running_loop()
        seen, since = -1, loop.time()
        while seen != self.ledger.received or loop.time() - since < _STILL_S:
            if seen != self.ledger.received:
                seen, since = self.ledger.received, loop.time()
            await asyncio.sleep(0.02)


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - nodes tell of many changes, and each would have to be asked
        await asyncio.sleep(0.01)


def _who_takes(node: Node) -> list[str]:
    """Which nodes take casts, as this one knows."""
    return [other for other, offers in node.offers().items() if any(offer.name == _SINK for offer in offers)]


async def _listen(node: Node, ledger: SequenceLedger) -> None:
    """Take what is sent to this node."""
    me = node.name

    def take(sender: str, number: int) -> None:
        ledger.add(("cast", sender, me), number)

    def hear(said: list[Any]) -> None:
        if said[0] != me:
            ledger.add(("event", said[0], me), said[1])

    node.serve(_SINK, take)
    await node.subscribe(_SUBJECT, hear)


async def switch_under_traffic(
    nodes: list[Node], rounds: int, rate: float, say: Callable[[str], None] = lambda text: None
) -> dict[str, Any]:
    """Change the topology of running nodes, while they talk.

    Returns:
        A map of `sent`, `received`, `lost`, `duplicated`, `reordered`, `errors` (of the senders), and `switches`, a
        list of maps with `topology`, `took_s`, `why_not`, and `neighbours` of all nodes together.
    """
    traffic = _Traffic()
    for node in nodes:
        await _listen(node, traffic.ledger)
    names = [node.name for node in nodes]
    await _until(lambda: all(len(_who_takes(node)) == len(nodes) for node in nodes))
    senders = [
        asyncio.create_task(traffic.send(node, [name for name in names if name != node.name], rate)) for node in nodes
    ]
    switches = []
    try:
        for number in range(rounds):
            for topology in _ROUND:
                say(f"round {number + 1} of {rounds}: {topology}")
                began = time.monotonic()
                ended = await nodes[number % len(nodes)].topology.set(topology)
                took_s = time.monotonic() - began
                await asyncio.sleep(0.2)
                neighbours = sum(len(node.neighbours()) for node in nodes)
                found = {"topology": ended["topology"], "took_s": round(took_s, 3), "why_not": ended["why_not"]}
                switches.append({"asked": topology, **found, "neighbours": neighbours})
    finally:
        await cancel_all(*senders)
    await traffic.come_to_rest()
    return {
        "sent": sum(traffic.sent.values()),
        "received": traffic.ledger.received,
        "lost": traffic.ledger.lost(traffic.sent),
        "duplicated": traffic.ledger.duplicated,
        "reordered": traffic.ledger.reordered,
        "errors": len(traffic.faults),
        "first_error": traffic.faults[0] if traffic.faults else "",
        "switches": switches,
    }


@contextlib.asynccontextmanager
async def _cluster(count: int) -> AsyncIterator[list[Node]]:
    """Nodes on loopback, a quarter of them servers."""
    async with contextlib.AsyncExitStack() as stack:
        nodes: list[Node] = []
        for index in range(count):
            node = Node(
                name=f"n{index + 1}",
                cluster="bench",
                join=(nodes[0].endpoint,) if nodes else (),
                tags=("server",) if index % 4 == 0 else (),
                overlay=OverlaySettings(active_max=4),
            )
            nodes.append(await stack.enter_async_context(node))
        await _until(lambda: all(len(node.reachable()) == count for node in nodes))
        yield nodes


def measure_switches(plan: SwitchPlan) -> dict[str, Any]:
    """Run the plan; see `switch_under_traffic`. Adds `slowest_s`, and `connections`: those of this process, by the
    operating system, in a full mesh and under HyParView.
    """

    async def main() -> dict[str, Any]:
        async with _cluster(plan.nodes) as nodes:
            connections = {}
            for topology in ("full-mesh", "hyparview"):
                if topology != "full-mesh":
                    await nodes[0].topology.set(topology)
                await asyncio.sleep(10.0)  # what was made for a message is closed by then
                established = [it for it in psutil.Process().net_connections("tcp") if it.status == "ESTABLISHED"]
                connections[topology] = len(established) // 2  # both ends are here
            await nodes[0].topology.set("full-mesh")
            found = await switch_under_traffic(nodes, plan.rounds, plan.rate, plan.say)
            return {**found, "connections": connections}

    found = asyncio.run(main())
    slowest = max(switch["took_s"] for switch in found["switches"])
    given_up = sum(bool(switch["why_not"]) for switch in found["switches"])
    return {
        "nodes": plan.nodes,
        "rounds": plan.rounds,
        **found,
        "slowest_s": slowest,
        "given_up": given_up,
    }
