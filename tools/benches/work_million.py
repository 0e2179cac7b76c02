"""A million waiting tasks on three real nodes: the memory that they cost, and the time of a failover.

`mb_per_node` is the largest growth of a node's peak resident memory. `failover_s` is the time from the leader's SIGKILL
until a further task is acknowledged.
"""

import argparse
import json
import re
import time
from pathlib import Path
from typing import Any, Final

from fdn.cli.connection import send_request
from fdn.services.partitions.requests import ListPartitions
from fdn.services.partitions.store import FILE
from fdn.services.partitions.tenant import partition_of
from fdn.testing import NodeProcess, ProcessCluster

__all__ = ("measure",)

_NAME: Final = "resize"  # no node runs it, so every task waits
_TASKS: Final = 1_000_000
_QUICK_TASKS: Final = 20_000
_CHUNK: Final = 5000
_SETTLE_S: Final = 3.0  # for the followers to fold their last batches


def measure(quick: bool = False, tasks: int = _TASKS) -> dict[str, Any]:
    """Store the tasks, kill their leader, and return the figures."""
    count = _QUICK_TASKS if quick else tasks
    with ProcessCluster() as cluster:
        nodes = cluster.start(3, "--expect", "3")
        with nodes[0].client() as client:
            client.submit(_NAME, "first", 0)
            leader = send_request(client, ListPartitions())[partition_of(_NAME)].leader
        before = {node.name: _memory_mb(node, "VmRSS") for node in nodes}
        with next(node for node in nodes if node.name != leader).client() as client:
            began = time.monotonic()
            for first in range(1, count, _CHUNK):
                numbers = range(first, min(first + _CHUNK, count))
                client.tasks.submit_many(_NAME, [(f"s3://photos/2030/{it:012}.jpg", 256) for it in numbers])
            fill_s = time.monotonic() - began
            time.sleep(_SETTLE_S)
            peaks = {node.name: _memory_mb(node, "VmHWM") for node in nodes}
            disk_bytes = (cluster.folder / f"{leader}.data" / FILE).stat().st_size
            if send_request(client, ListPartitions())[partition_of(_NAME)].leader != leader:
                raise AssertionError("the leader has changed without a fault")
            began = time.monotonic()
            cluster[leader].kill()
            client.submit(_NAME, "last", 0, id="last")
            failover_s = time.monotonic() - began
            if (waiting := client.tasks.counts(_NAME)[0].waiting) != count + 1:
                raise AssertionError(f"{waiting} tasks wait after the failover, and {count + 1} were acknowledged")
        peaks |= {node.name: _memory_mb(node, "VmHWM") for node in nodes if node.name != leader}
    return {
        "waiting_tasks": count,
        "mb_per_node": round(max(peaks[name] - before[name] for name in before), 1),
        "failover_s": round(failover_s, 2),
        "disk_mb_per_node": round(disk_bytes / 1e6),
        "stored_per_s": round(count / fill_s),
    }


def _memory_mb(node: NodeProcess, field: str) -> float:
    return int(re.findall(rf"{field}:\s+(\d+) kB", Path(f"/proc/{node.pid}/status").read_text())[0]) * 1024 / 1e6


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python3 -m tools.benches.work_million", description=__doc__)
    parser.add_argument("--tasks", type=int, default=_TASKS, help="the number of waiting tasks (a million)")
    print(json.dumps(measure(tasks=parser.parse_args().tasks), indent=2))
