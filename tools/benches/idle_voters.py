"""`bench idle`: the processor time, wake-ups and bytes of idle nodes that hold the Raft log, beside a released commit.

Each node is a process that runs this file against one source tree. The bytes are the kernel's count of all IP traffic
with its headers, so run the benchmark on a quiet machine or in a network namespace. It needs Linux.
"""

import asyncio
import contextlib
import logging
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

__all__ = ("run", "verdict")

_ROOT: Final = Path(__file__).parents[2]
# Each feature that is used once, and the seconds until it is idle. Unused data connections close after a minute.
_LOADS: Final = {"keys": 10.0, "tasks": 80.0, "streams": 80.0}
_START_S: Final = 120.0
_RATIO_MAX: Final = 0.5


def verdict(result: Mapping[str, Any]) -> dict[str, str]:
    """Demand half of the released commit's processor time."""
    from tools.runs import Targets, at_most  # here, because the nodes run this file without `tools`

    return Targets({"*.cpu_ratio": at_most(_RATIO_MAX)})(result)


def run(arguments: Sequence[str]) -> int:
    """Measure both trees in turns, print each measurement at once, and then the medians."""
    from tools.benches.against import unpacked
    from tools.runs import RunParser, report, say, table

    parser = RunParser("bench idle", __doc__, json_file=True)
    parser.option("--against", "ae4fae5b", "the commit to compare with")
    parser.names("--loads", _LOADS, "what the cluster uses once", tuple(_LOADS))
    parser.option("--nodes", 3, "the size of the cluster", least=3)
    parser.option("--seconds", 15.0, "the length of one measurement", least=1)
    parser.option("--turns", 1, "measurements of each tree", least=1)
    options = parser.parse_args(arguments)
    result = {}
    with unpacked(_ROOT, options.against) as released:
        for load in options.loads:
            turns: dict[str, list[dict[str, float]]] = {"checkout": [], "released": []}
            for side, tree in [("checkout", _ROOT), ("released", released)] * options.turns:
                turns[side].append(_measure(tree, load, options.nodes, options.seconds))
                say(f"{load}, {side}: {turns[side][-1]}")
            medians = {
                f"{side}_{name}": statistics.median(turn[name] for turn in taken)
                for side, taken in turns.items()
                for name in taken[0]
            }
            ratio = medians["checkout_cpu_percent"] / medians["released_cpu_percent"]
            result[load] = medians | {"cpu_ratio": round(ratio, 2)}
    return report(options.json, result, verdict(result), table)


def _measure(tree: Path, load: str, count: int, seconds: float) -> dict[str, float]:
    """Start a cluster, and return the share of a core and the wake-ups of all nodes, and the bytes of one."""
    environment = os.environ | {"PYTHONPATH": str(tree), "PYTHONDONTWRITEBYTECODE": ""}
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        pids, seed = [], ""
        for number in range(count):
            command = [sys.executable, "-P", __file__, load, str(count), f"{folder}/{number}", seed]
            node = stack.enter_context(subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True))
            stack.callback(node.kill)
            assert node.stdout is not None
            pids.append(node.pid)
            seed = seed or node.stdout.readline().strip()
        assert node.stdout is not None
        if "idle\n" not in node.stdout:
            raise AssertionError(f"the nodes of {tree} have not formed a cluster")
        time.sleep(_LOADS[load])
        before = _counters(pids)
        time.sleep(seconds)
        cpu_ns, wake_ups, sent = ((now - then) / seconds for now, then in zip(_counters(pids), before, strict=True))
    return {"cpu_percent": round(cpu_ns / 1e7, 2), "wake_ups_per_s": round(wake_ups), "bytes_per_s": sent // count}


def _counters(pids: Sequence[int]) -> tuple[int, int, int]:
    """Return the nanoseconds on a processor and the time slices of all threads, and the machine's sent IP bytes."""
    threads = [path.read_text().split() for pid in pids for path in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    names, values = (it.split() for it in Path("/proc/net/netstat").read_text().splitlines() if it.startswith("IpExt:"))
    return sum(int(it[0]) for it in threads), sum(int(it[2]) for it in threads), int(values[names.index("OutOctets")])


async def _run_node(load: str, count: str, folder: str, seed: str) -> None:
    """Print this node's address, use the load once, print `idle`, and wait."""
    import fdn

    app = fdn.App()

    async def nothing() -> None: ...

    if load == "tasks":
        app.task(nothing)
    if load == "streams":
        app.stream("orders", "orders.>")
    join = [seed] if seed else []
    logging.disable(logging.WARNING)
    async with fdn.Node(app, bind="tcp://127.0.0.1:0", join=join, data_dir=folder, preset="lan") as node:
        print(node.endpoint, flush=True)
        async with asyncio.timeout(_START_S):
            while len(node.members()) < int(count):  # noqa: ASYNC110
                await asyncio.sleep(0.2)
            await node.kv.put("key", "value", timeout=_START_S)
            if load == "tasks":
                await (await node.submit(nothing)).result()
            if load == "streams":
                await node.publish("orders.new", 1)
        print("idle", flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(_run_node(*sys.argv[1:]))
