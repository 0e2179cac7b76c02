"""The topology switch benchmark: it counts lost, duplicated and reordered messages during repeated switches.

All nodes run in this process, on real sockets. Each continuously sends numbered casts to every other node, and
publishes numbered events to all. Both kinds are delivered at most once, so that no retry hides a loss.
"""

import asyncio
import contextlib
import dataclasses
import itertools
import sys
import time
from collections.abc import AsyncIterator, Callable
from typing import Any, Final

import psutil

import fdn
from fdn.bench.node_routines import await_count
from fdn.node import Node
from fdn.scopes.background import cancel_all
from fdn.settings import OverlaySettings

__all__ = ("SequenceChecker", "SwitchPlan", "measure_switches", "switch_under_traffic")

_TOPOLOGY_CYCLE: Final = ("hyparview", "client-server", "full-mesh")
_IDLE_TIMEOUT_S: Final = 5.0  # after this long without a new message, the missing messages count as lost
_SINK, _SUBJECT = "bench.sink", "bench.numbers"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SwitchPlan:
    """The options of one run of the topology switch benchmark.

    Attributes:
        nodes: The number of nodes.
        rounds: How often the topology goes from full mesh to HyParView to client-server and back.
        rate: The casts, and also the events, that each node sends per second.
        say: Called with a progress message when a step begins.
    """

    nodes: int = 8
    rounds: int = 20
    rate: float = 200.0
    say: Callable[[str], None] = lambda text: None


class SequenceChecker:
    """Detects lost, duplicated and reordered messages by their sequence numbers.

    A route is a tuple of kind, sender and receiver. Each route numbers its messages from 0.
    """

    def __init__(self) -> None:
        # By route: one above the highest number that has arrived, and the lower numbers that have not.
        self._next: dict[tuple[str, ...], int] = {}
        self._missing: dict[tuple[str, ...], set[int]] = {}
        self.received = self.duplicated = self.reordered = 0

    def add(self, route: tuple[str, ...], number: int) -> None:
        """Record the arrival of message `number` on the route `route`."""
        self.received += 1
        expected = self._next.get(route, 0)
        missing = self._missing.setdefault(route, set())
        if number >= expected:
            missing.update(range(expected, number))
            self._next[route] = number + 1
        elif number in missing:
            missing.discard(number)
            self.reordered += 1
        else:
            self.duplicated += 1

    def lost(self, sent: dict[tuple[str, ...], int]) -> int:
        """Return the number of messages that have not arrived, given the number sent on each route."""
        return sum(
            count - self._next.get(route, 0) + len(self._missing.get(route, ())) for route, count in sent.items()
        )


@dataclasses.dataclass(slots=True)
class _Traffic:
    """The test traffic: the counts of sent messages by route, their arrivals, and the senders' errors."""

    ledger: SequenceChecker = dataclasses.field(default_factory=SequenceChecker)
    sent: dict[tuple[str, ...], int] = dataclasses.field(default_factory=dict)
    faults: list[str] = dataclasses.field(default_factory=list)

    async def send(self, node: Node, others: list[str], rate: float) -> None:
        """Cast to each of `others` in turn, and publish one event per cast, until cancelled."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        for number, other in zip(itertools.count(), itertools.cycle(others), strict=False):
            route = ("cast", node.name, other)
            count = self.sent.get(route, 0)
            try:
                await node.cast(f"{_SINK}@{other}", [node.name, count])
                self.sent[route] = count + 1
                await node.publish(_SUBJECT, [node.name, number])
                # An event goes to every other node, so it counts on each of their routes.
                for each in others:
                    self.sent["event", node.name, each] = number + 1
            except fdn.Error as error:
                self.faults.append(f"{node.name} to {other}: {error}")
            await asyncio.sleep(max(0.0, began + (number + 1) / rate - loop.time()))


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110  # polling is simpler than following the facts of every node
        await asyncio.sleep(0.01)


def _sink_nodes(node: Node) -> list[str]:
    """Return the nodes that, in the view of `node`, serve the sink for casts."""
    return [other for other, offers in node.offers().items() if any(offer.name == _SINK for offer in offers)]


async def _listen(node: Node, ledger: SequenceChecker) -> None:
    """Serve the sink and subscribe to the events on `node`, and record every arrival in `ledger`."""
    me = node.name

    def on_cast(sender: str, number: int) -> None:
        ledger.add(("cast", sender, me), number)

    def on_event(payload: list[Any]) -> None:
        if payload[0] != me:
            ledger.add(("event", payload[0], me), payload[1])

    node.serve(_SINK, on_cast)
    await node.subscribe(_SUBJECT, on_event)


async def switch_under_traffic(
    nodes: list[Node], rounds: int, rate: float, on_progress: Callable[[str], None] = lambda text: None
) -> dict[str, Any]:
    """Switch the topology of running nodes repeatedly, while they exchange casts and events.

    Returns:
        The counts `sent`, `received`, `lost`, `duplicated`, `reordered` and `errors` (the senders'), and `switches`.
        Each switch has `topology`, `took_s`, `why_not`, and `neighbours`, the sum over all nodes.
    """
    traffic = _Traffic()
    for node in nodes:
        await _listen(node, traffic.ledger)
    names = [node.name for node in nodes]
    await _until(lambda: all(len(_sink_nodes(node)) == len(nodes) for node in nodes))
    senders = [
        asyncio.create_task(traffic.send(node, [name for name in names if name != node.name], rate)) for node in nodes
    ]
    switches = []
    try:
        for number in range(rounds):
            for topology in _TOPOLOGY_CYCLE:
                on_progress(f"round {number + 1} of {rounds}: {topology}")
                began = time.monotonic()
                ended = await nodes[number % len(nodes)].topology.set(topology)
                took_s = time.monotonic() - began
                await asyncio.sleep(0.2)
                neighbours = sum(len(node.neighbours()) for node in nodes)
                found = {"topology": ended["topology"], "took_s": round(took_s, 3), "why_not": ended["why_not"]}
                # "asked" is the requested topology. "why_not" is the reason if the switch was abandoned.
                switches.append({"asked": topology, **found, "neighbours": neighbours})
    finally:
        await cancel_all(*senders)
    clock = asyncio.get_running_loop().time
    await await_count(lambda: traffic.ledger.received, sys.maxsize, 0.02, _IDLE_TIMEOUT_S, clock)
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
    """Start nodes on loopback, tag a quarter of them as servers, and yield them once all reach each other."""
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
    """Run the benchmark, and return the result of `switch_under_traffic` with further figures.

    `slowest_s` is the longest switch, and `given_up` counts the abandoned switches. `connections` has this process's
    TCP connections, as the kernel counts them, in a full mesh and under HyParView.
    """

    async def main() -> dict[str, Any]:
        async with _cluster(plan.nodes) as nodes:
            connections = {}
            for topology in ("full-mesh", "hyparview"):
                if topology != "full-mesh":
                    await nodes[0].topology.set(topology)
                await asyncio.sleep(10.0)  # on-demand connections have closed by then
                established = [it for it in psutil.Process().net_connections("tcp") if it.status == "ESTABLISHED"]
                connections[topology] = len(established) // 2  # both ends are in this process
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
