"""`soak orders`: kills the processes of an order system under traffic, and checks that every placed order is billed.

Two order nodes and two billing nodes run, each with a data directory. In the first half, orders are at-least-once
events, and the billing nodes get SIGKILL and SIGTERM by turns. In the second half, orders go through `node.queue`;
every process is ended in turn, and then all are killed at once.
"""

import concurrent.futures
import contextlib
import itertools
import signal
import threading
import time
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Final

from fdn.errors import Error
from fdn.sync import Client
from fdn.testing import ProcessCluster, eventually
from fdn.testing.node_process import NodeProcess
from tools.runs import NONE, SOME, RunParser, Targets, report, say

__all__ = ("run", "tally", "verdict")

_BURST: Final = 8  # orders
_RUSH: Final = 100  # orders just before each fault, so that its victim has a backlog
_BURST_PAUSE_S: Final = 0.5
_FAULT_PAUSE_S: Final = 4.0
_STALL_S: Final = 45.0  # without a new bill; after that, the missing orders are lost
_DRAIN_S: Final = "0.5"  # shorter than a typical backlog, so that SIGTERM leaves work behind


verdict: Final = Targets(
    {"placed": SOME, "redelivered": SOME, "lost": NONE, "queue_placed": SOME, "queue_sigkill": SOME, "queue_lost": NONE}
)


def run(arguments: Sequence[str]) -> int:
    """Run the soak and print its figures. Returns 1 if an order was lost, or if no fault has hit a backlog."""
    parser = RunParser("soak orders", __doc__)
    parser.option("--minutes", 5.0, "of traffic; each fault happens at least once")
    parser.new_folder()
    options = parser.parse_args(arguments)
    with ProcessCluster(options.folder, environment={"FDN_DRAIN_TIMEOUT_S": _DRAIN_S}) as cluster:
        shops = cluster.start(2, app="tools.soaks.orders_app:orders", names=("orders1", "orders2"))
        billers = cluster.start(2, app="tools.soaks.orders_app:billing", names=("billing1", "billing2"))
        with _traffic(shops, "events") as customers:
            kills = _end_in_turns(cluster, customers, billers, options.minutes * 30)
        events = {**_wait_for_bills(cluster.folder / "events.bills", customers.placed), **kills}
        with _traffic(shops, "queue") as customers:
            kills = _end_in_turns(cluster, customers, cluster.nodes, options.minutes * 30)
            customers.place(_RUSH)
            _kill_all(cluster)
            before = len(customers.placed)
            eventually("orders are placed after the restart", lambda: len(customers.placed) > before)
        queue = {**_wait_for_bills(cluster.folder / "queue.bills", customers.placed), **kills}
    result = events | {f"queue_{name}": count for name, count in queue.items()}
    return report(options.json, result, verdict(result))


def tally(placed: Collection[int], bills: str) -> dict[str, int]:
    """Compare the placed orders with the lines `ORDER ATTEMPT` of the billing nodes."""
    rows = [tuple(map(int, line.split())) for line in bills.split("\n")[:-1]]
    orders = {order for order, _ in rows}
    billed = len(orders.intersection(placed))
    return {
        "placed": len(placed),
        "billed": billed,
        "lost": len(placed) - billed,
        "redelivered": sum(attempt > 1 for _, attempt in rows),
        "duplicates": len(rows) - len(orders),
    }


class _Customers:
    """Places orders through one method of the order service.

    Attributes:
        placed: The orders that an order node has confirmed.
    """

    def __init__(self, shops: Sequence[NodeProcess], method: str) -> None:
        self.placed: set[int] = set()
        self._shops = shops
        self._target = f"orders.{method}"
        self._numbers = itertools.count()

    def place(self, count: int) -> None:
        """Place up to `count` orders, and stop at the first error."""
        endpoints = [endpoint for shop in self._shops if (endpoint := shop.ready.get("endpoint"))]
        with contextlib.suppress(Error), Client(*endpoints, cluster="test", timeout=3) as client:
            for order in itertools.islice(self._numbers, count):
                if client.call(self._target, order):
                    self.placed.add(order)


@contextlib.contextmanager
def _traffic(shops: Sequence[NodeProcess], method: str) -> Iterator[_Customers]:
    """Place orders from a thread until the block ends."""
    customers, stop = _Customers(shops, method), threading.Event()

    def place_steadily() -> None:
        while not stop.wait(_BURST_PAUSE_S):
            customers.place(_BURST)

    with concurrent.futures.ThreadPoolExecutor(1) as thread:
        placing = thread.submit(place_steadily)
        try:
            yield customers
        finally:
            stop.set()
            placing.result()


def _end_in_turns(
    cluster: ProcessCluster, customers: _Customers, victims: Sequence[NodeProcess], seconds: float
) -> dict[str, int]:
    """End and restart one victim after the other. Each victim gets SIGKILL and SIGTERM by turns."""
    ends_at, counts = time.monotonic() + seconds, {"sigkill": 0, "sigterm": 0}
    for turn in itertools.count():
        lap, place = divmod(turn, len(victims))
        if lap and time.monotonic() >= ends_at:
            break
        time.sleep(_FAULT_PAUSE_S)
        customers.place(_RUSH)
        victim, sent = victims[place], (signal.SIGKILL, signal.SIGTERM)[(lap + place) % 2]
        say(f"soak: {sent.name} to {victim.name}")
        counts[sent.name.lower()] += 1
        victim.send_signal(sent)
        victim.wait()
        victim.start()
        cluster.settle()
    return counts


def _kill_all(cluster: ProcessCluster) -> None:
    say("soak: SIGKILL to all")
    for node in cluster.nodes:
        node.send_signal(signal.SIGKILL)
    for node in cluster.nodes:
        node.wait()
    for node in cluster.nodes:
        node.start()
    cluster.settle()


def _wait_for_bills(bills: Path, placed: Collection[int]) -> dict[str, int]:
    bills.touch()
    billed, progress_at = 0, time.monotonic()
    while (found := tally(placed, bills.read_text("ascii")))["lost"] and time.monotonic() < progress_at + _STALL_S:
        if found["billed"] > billed:
            billed, progress_at = found["billed"], time.monotonic()
        time.sleep(_BURST_PAUSE_S)
    return found
