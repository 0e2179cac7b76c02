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
from tools.runs import announce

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
            stored_per_s = announce("stored_per_s", round(count / (time.monotonic() - began)))
            time.sleep(_SETTLE_S)
            peaks = {node.name: _memory_mb(node, "VmHWM") for node in nodes}
            announce("mb_per_node before the failover", _growth_mb(before, peaks))
            disk_bytes = (cluster.folder / f"{leader}.data" / FILE).stat().st_size
            disk_mb = announce("disk_mb_per_node", round(disk_bytes / 1e6))
            if send_request(client, ListPartitions())[partition_of(_NAME)].leader != leader:
                raise AssertionError("the leader has changed without a fault")
            began = time.monotonic()
            cluster[leader].kill()
            client.submit(_NAME, "last", 0, id="last")
            failover_s = announce("failover_s", round(time.monotonic() - began, 2))
            if (waiting := client.tasks.counts(_NAME)[0].waiting) != count + 1:
                raise AssertionError(f"{waiting} tasks wait after the failover, and {count + 1} were acknowledged")
        peaks |= {node.name: _memory_mb(node, "VmHWM") for node in nodes if node.name != leader}
        mb_per_node = announce("mb_per_node", _growth_mb(before, peaks))
    return {
        "waiting_tasks": count,
        "mb_per_node": mb_per_node,
        "failover_s": failover_s,
        "disk_mb_per_node": disk_mb,
        "stored_per_s": stored_per_s,
    }


def _growth_mb(before: dict[str, float], peaks: dict[str, float]) -> float:
    return round(max(peaks[name] - before[name] for name in before), 1)


def _memory_mb(node: NodeProcess, field: str) -> float:
    return int(re.findall(rf"{field}:\s+(\d+) kB", Path(f"/proc/{node.pid}/status").read_text())[0]) * 1024 / 1e6


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python3 -m tools.benches.work_million", description=__doc__)
    parser.add_argument("--tasks", type=int, default=_TASKS, help="the number of waiting tasks (a million)")
    print(json.dumps(measure(tasks=parser.parse_args().tasks), indent=2))
