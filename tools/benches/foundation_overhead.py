"""`bench foundation`: operations across three processes, through `fdn.foundation` and through fdn's own API.

The two forms alternate after each operation, so that both meet the same load on the machine.
"""

import contextlib
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from fdn.foundation import Channels, Config, Coordination, Events, Foundation
from fdn.foundation.section import live_section
from fdn.foundation.session import current
from fdn.hosting.processes.launcher import launch
from tools.runs import SOME, Misses, RunParser, Targets, announce, report, table

__all__ = ("run", "verdict")

_PEER: Final = """
import sys
from fdn.foundation import Foundation
Foundation.initialize(name=sys.argv[1], join=[sys.argv[2]]).unwrap()
node = Foundation.node()
node.serve("sink", lambda message: None, threads=0)
node.subscribe("foundation.events.>", lambda event: None)
node.counter("bench").get(timeout=60)
print(flush=True)
sys.stdin.read()
"""
_BATCH: Final = ["capture", "processing", "batch_size"]


def verdict(result: Mapping[str, Any]) -> Misses:
    """Demand samples of each operation."""
    return Targets({"*.samples": SOME})({name: row for name, row in result.items() if isinstance(row, dict)})


def run(arguments: Sequence[str]) -> int:
    """Measure, and print a table or JSON."""
    parser = RunParser("bench foundation", __doc__, json_file=True)
    parser.option("--duration", 4.0, "seconds of each operation")
    options = parser.parse_args(arguments)
    with contextlib.ExitStack() as stack:
        Foundation.initialize(name="n1").unwrap()
        for name in ("n2", "n3"):
            command = [sys.executable, "-c", _PEER, name, Foundation.node().endpoint]
            peer = stack.enter_context(launch(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            if not (peer.stdout and peer.stdout.readline()):
                raise SystemExit(f"tools: {name} did not start")
        stack.callback(Foundation.shutdown)
        _wait_for_voters(3)
        figures = {name: announce(name, _compare(*forms, options.duration)) for name, forms in _operations().items()}
    result = {"nodes": 3, "added_max": max(row["added"] for row in figures.values()), **figures}
    return report(options.json, result, verdict(result), lambda _: table(figures))


def _wait_for_voters(count: int) -> None:
    """Wait until a write needs another process."""
    ends_at = time.monotonic() + 60
    while len(Foundation.node().ask("n1", "fdn.raft.status")["voters"]) < count:
        if time.monotonic() > ends_at:
            raise SystemExit(f"tools: consensus has fewer than {count} voters after 60 s")
        time.sleep(0.1)


def _operations() -> dict[str, tuple[Callable[[], object], Callable[[], object]]]:
    """Return each operation in fdn's own form and in the form of Foundation."""
    node, section = Foundation.node(), current().state(live_section)
    event = Events.debug_new_event("order", {"id": 4711, "items": ["tea", "milk"]})
    fields = {**vars(event), "pid": event.pid.name}
    return {
        "send_message": (
            lambda: node.cast("sink", event.data, priority=2, confirm=True),
            lambda: Channels.send_message("coordination", ("service", "sink"), event.data).unwrap(),
        ),
        "emit_distributed": (
            lambda: node.publish("foundation.events.order", fields, confirm=True),
            lambda: Events.emit_distributed(event, confirm=True).unwrap(),
        ),
        "increment_counter": (
            lambda: node.counter("bench").add(),
            lambda: Coordination.increment_counter("bench").unwrap(),
        ),
        "lock_and_release": (
            lambda: node.lock("bench").acquire(timeout=5).release(),
            lambda: Coordination.release_lock(Coordination.acquire_lock("bench")[1]).unwrap(),
        ),
        "set_cluster_wide": (
            lambda: section.set({".".join(_BATCH): 7}),
            lambda: Config.set_cluster_wide(_BATCH, 8).unwrap(),
        ),
    }


def _compare(own: Callable[[], object], layered: Callable[[], object], seconds: float) -> dict[str, Any]:
    samples: tuple[list[int], list[int]] = ([], [])
    order, ends_at = random.Random(0), time.monotonic() + seconds
    while time.monotonic() < ends_at or not samples[0]:
        for side in order.sample((0, 1), 2):
            began = time.perf_counter_ns()
            (own, layered)[side]()
            samples[side].append(time.perf_counter_ns() - began)
    own_us, layered_us = (statistics.median(each) / 1000 for each in samples)
    added = round(layered_us / own_us - 1, 4)
    return {
        "fdn_us": round(own_us, 1),
        "foundation_us": round(layered_us, 1),
        "added": added,
        "samples": len(samples[0]),
    }
