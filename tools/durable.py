"""`soak streams`: kills the processes around a durable stream under traffic, and checks every acknowledged event.

Three store nodes, two publishers and two subscribers run. SIGKILL hits a publisher, the stream's leader, a subscriber
and then all processes at once, lap after lap.
"""

import argparse
import contextlib
import itertools
import json
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from fdn.errors import Error
from fdn.testing import NodeProcess, ProcessCluster, eventually

__all__ = ("run", "tally")

_FAULT_PAUSE_S: Final = 2.0
_STALL_S: Final = 60.0  # without progress; after that, the missing events are lost
_FAULTS: Final = ("lost", "stored_twice", "out_of_order", "again_unmarked")


def run(arguments: Sequence[str]) -> int:
    """Run the soak and print its figures. Returns 1 if a guarantee was broken."""
    parser = argparse.ArgumentParser(prog="python3 -m tools soak streams", description=__doc__)
    parser.add_argument("--minutes", type=float, default=5.0, help="of traffic; each fault happens at least once (5)")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    parser.add_argument("--folder", type=Path, help="keep logs, records and data in this new folder")
    options = parser.parse_args(arguments)
    if options.folder is not None and options.folder.exists():
        parser.error(f"{options.folder} exists; name a new folder")
    with ProcessCluster(options.folder and options.folder.resolve()) as cluster:
        stores = cluster.start(3, names=("store1", "store2", "store3"))
        with stores[0].client() as client:
            client.streams.create("orders", ["orders.>"], copies=3, dedup_window="10m")
        subscribers = cluster.start(2, app="tools.durable_app:subscriber", names=("billing1", "billing2"))
        publishers = cluster.start(2, app="tools.durable_app:publisher", names=("shop1", "shop2"))
        kills = _kill_in_turns(cluster, publishers, subscribers, options.minutes * 60)
        for node in publishers:
            node.stop()
        result = _wait_for_handlers(cluster) | kills
    table = "\n".join(f"{name:20}{count:8}" for name, count in result.items())
    print(json.dumps(result, indent=2) if options.json else table)
    return int(any(result[name] for name in _FAULTS))


def tally(acknowledged: Sequence[str], stored: Sequence[str], handled: Sequence[str]) -> dict[str, int]:
    """Compare lines `KEY NUMBER` of the publishers and of a replay with lines `KEY NUMBER ATTEMPT` of the handlers."""
    seen, highest, out_of_order, again_unmarked = set[str](), dict[str, int](), 0, 0
    for key, number, attempt in map(str.split, handled):
        out_of_order += int(number) > highest.get(key, 0) + 1
        again_unmarked += f"{key} {number}" in seen and attempt == "1"
        highest[key] = max(int(number), highest.get(key, 0))
        seen.add(f"{key} {number}")
    return {
        "acknowledged": len(acknowledged),
        "lost": len(set(acknowledged) - seen.intersection(stored)),
        "handled": len(seen),
        "handled_again": len(handled) - len(seen),
        "stored": len(stored),
        "stored_twice": len(stored) - len(set(stored)),
        "out_of_order": out_of_order,
        "again_unmarked": again_unmarked,
    }


def _kill_in_turns(
    cluster: ProcessCluster, publishers: Sequence[NodeProcess], subscribers: Sequence[NodeProcess], seconds: float
) -> dict[str, int]:
    began, kills = time.monotonic(), dict.fromkeys(("publisher", "leader", "subscriber", "all"), 0)
    for role in itertools.cycle(kills):
        time.sleep(_FAULT_PAUSE_S)
        acknowledged, handled = _wait_for_progress(cluster)
        elapsed_s, lap = time.monotonic() - began, kills["all"]
        if lap and elapsed_s >= seconds:
            break
        leader = cluster[eventually("the stream has a leader", lambda: _leader(cluster))]
        one = {"publisher": publishers[lap % 2], "leader": leader, "subscriber": subscribers[lap % 2]}.get(role)
        victims = cluster.nodes if one is None else [one]
        target = f"{role} {one.name}" if one else role
        print(
            f"soak: {elapsed_s:.0f} s, {acknowledged} acknowledged, {handled} runs; SIGKILL to {target}",
            file=sys.stderr,
        )
        kills[role] += 1
        for node in victims:
            node.send_signal(signal.SIGKILL)
        for node in victims:
            node.wait()
        if one is not None and lap % 3 != 1:  # in every third lap, the restart races the failover
            time.sleep(_FAULT_PAUSE_S)
            _wait_for_progress(cluster)
        for node in victims:
            node.start()
        cluster.settle()
    return {f"killed_{role}": count for role, count in kills.items()}


def _leader(cluster: ProcessCluster) -> Any:
    with contextlib.suppress(Error), cluster[0].client() as client:
        return client.streams.info("orders").leader


def _lines(cluster: ProcessCluster, name: str) -> list[str]:
    file = cluster.folder / f"{name}.txt"
    return file.read_text("ascii").split("\n")[:-1] if file.exists() else []


def _wait_for_progress(cluster: ProcessCluster) -> list[int]:
    def grown(name: str) -> int:
        before = len(_lines(cluster, name))
        eventually(f"more events are {name}", lambda: len(_lines(cluster, name)) > before, _STALL_S)
        return before

    return [grown("acknowledged"), grown("handled")]


def _wait_for_handlers(cluster: ProcessCluster) -> dict[str, int]:
    with cluster[0].client() as client:
        stored = ["{} {}".format(*event.payload) for event in client.replay("orders.>")]
    handled, progress_at = 0, time.monotonic()
    while True:
        found = tally(_lines(cluster, "acknowledged"), stored, _lines(cluster, "handled"))
        if not found["lost"] or time.monotonic() > progress_at + _STALL_S:
            return found
        if found["handled"] > handled:
            handled, progress_at = found["handled"], time.monotonic()
        time.sleep(0.5)
