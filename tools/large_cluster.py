"""`soak cluster`: starts one `fdn node run` process for each node, measures them idle, and kills a quarter at once.

`formed_s` runs from the first start until every node sees every node as alive and reachable. `agreed_s` runs from the
kill until every survivor sees exactly the survivors. `idle_cpu` is the mean percent of a core for one member.
"""

import argparse
import collections
import json
import signal
import sys
import time
from collections.abc import Sequence
from typing import Any, Final

import psutil

from fdn.durations import to_seconds
from fdn.errors import Error
from fdn.processes.views import is_whole
from fdn.testing import NodeProcess, ProcessCluster
from fdn.testing.node_process import LaunchPlan

__all__ = ("run",)

# Simultaneous starts, by preset. More starve the running nodes, which then suspect each other.
_STARTING_MAX: Final = {"local": 2, "lan": 3, "wan": 6}
_LAN_NODES_PER_CORE: Final = 40
_SEEDS: Final = 3
_RETRY_S: Final = 0.1
_NODE_BYTES: Final = 32e6  # not shared with other processes


def run(arguments: Sequence[str]) -> int:
    """Print the result. Returns 1 if the nodes did not form a cluster or did not agree."""
    options = _parse(arguments)
    result: dict[str, Any] = {
        "nodes": options.nodes,
        "killed": options.kill,
        "topology": options.topology,
        "preset": options.preset,
        "load_average": round(psutil.getloadavg()[0], 1),
        **dict.fromkeys(("started_s", "formed_s", "idle_cpu", "idle_rss_mb", "idle_pss_mb", "agreed_s")),
    }
    with ProcessCluster() as cluster:
        flags = ("--preset", options.preset)
        environment = cluster.environment | {"FDN_TOPOLOGY": options.topology, "FDN_JOIN_TIMEOUT_S": "45"}
        plan = LaunchPlan(cluster.folder, environment, cluster.name, "tcp://127.0.0.1:0", arguments=flags)
        nodes = [NodeProcess(f"n{number + 1}", plan, lambda node: ()) for number in range(options.nodes)]
        try:
            _measure(nodes, options, result)
        except (AssertionError, TimeoutError, psutil.NoSuchProcess) as error:
            _say(f"failed: {error}")
        finally:
            _kill(nodes)
    print(json.dumps(result, indent=2) if options.json else "\n".join(f"{k:<14}{v}" for k, v in result.items()))
    return 1 if result["agreed_s"] is None else 0


def _measure(nodes: Sequence[NodeProcess], options: argparse.Namespace, result: dict[str, Any]) -> None:
    _say(f"starting {len(nodes)} processes with {options.topology} and the preset {options.preset}")
    began = time.monotonic()
    _start(nodes, _STARTING_MAX[options.preset])
    result["started_s"] = round(time.monotonic() - began, 1)
    _wait_agreed(nodes, options.timeout)
    result["formed_s"] = round(time.monotonic() - began, 1)
    _say(f"formed after {result['formed_s']} s; settling for {options.settle:g} s, then idle for {options.idle:g} s")
    time.sleep(options.settle)
    result |= _idle_costs(nodes, options.idle)
    _say(f"an idle member uses {result['idle_cpu']} % of a core; killing {options.kill} nodes")
    victims = [nodes[number * len(nodes) // options.kill] for number in range(options.kill)]
    began = time.monotonic()
    _kill(victims)
    _wait_agreed([node for node in nodes if node not in victims], options.timeout)
    result["agreed_s"] = round(time.monotonic() - began, 1)


def _start(nodes: Sequence[NodeProcess], starting_max: int) -> None:
    waiting = collections.deque(nodes)
    waiting.popleft().launch(())
    for count, node in enumerate(nodes, 1):
        node.wait_ready()
        if count % 10 == 0:
            _say(f"{count} of {len(nodes)} nodes run")
        while waiting and len(nodes) - len(waiting) < count + starting_max:
            waiting.popleft().launch([seed.endpoint for seed in nodes[: min(count, _SEEDS)]])


def _kill(nodes: Sequence[NodeProcess]) -> None:
    for node in nodes:
        if node.runs:
            node.send_signal(signal.SIGKILL)
    for node in nodes:
        node.close()


def _wait_agreed(nodes: Sequence[NodeProcess], timeout_s: float) -> None:
    """Ask the nodes in turn, until all of them in a row see exactly `nodes`."""
    _say(f"waiting until {len(nodes)} nodes agree")
    ids, ends_at = [node.id for node in nodes], time.monotonic() + timeout_s
    turn, in_a_row = collections.deque(nodes), 0
    while in_a_row < len(nodes):
        try:
            members = list(turn[0].members().values())
            problem = (
                "" if is_whole(members, ids) else f"sees {dict(collections.Counter(m['status'] for m in members))}"
            )
        except Error as error:
            problem = f"does not answer: {error}"
        if not problem:
            in_a_row += 1
            turn.rotate()
        elif time.monotonic() < ends_at and turn[0].runs:
            in_a_row = 0
            time.sleep(_RETRY_S)
        else:
            raise TimeoutError(f"{turn[0].name} {problem}")


def _idle_costs(nodes: Sequence[NodeProcess], idle_s: float) -> dict[str, float]:
    processes = [psutil.Process(node.pid) for node in nodes]

    def used_s() -> float:
        return float(sum(sum(process.cpu_times()[:2]) for process in processes))

    began, before_s = time.monotonic(), used_s()
    time.sleep(idle_s)
    took_s, after_s = time.monotonic() - began, used_s()
    memory = [process.memory_full_info() for process in processes]
    return {
        "idle_cpu": round(100 * (after_s - before_s) / took_s / len(nodes), 3),
        "idle_rss_mb": round(sum(each.rss for each in memory) / len(nodes) / 1e6, 1),
        "idle_pss_mb": round(sum(getattr(each, "pss", each.uss) for each in memory) / len(nodes) / 1e6, 1),
    }


def _say(text: str) -> None:
    print(f"soak cluster: {text}", file=sys.stderr, flush=True)


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    def duration(text: str) -> float:
        return to_seconds("the duration", text, error=ValueError, required=True)

    parser = argparse.ArgumentParser(prog="python3 -m tools soak cluster", description=__doc__)
    parser.add_argument("--nodes", type=int, default=200, metavar="N", help="number of processes (200)")
    parser.add_argument("--kill", type=int, metavar="N", help="number of nodes to kill (a quarter)")
    parser.add_argument("--topology", choices=("hyparview", "full-mesh"), default="hyparview", help="(hyparview)")
    parser.add_argument(
        "--preset",
        choices=("local", "lan", "wan"),
        help=f"failure detector (lan; wan above {_LAN_NODES_PER_CORE} nodes a core)",
    )
    parser.add_argument("--settle", type=duration, default=15.0, help="pause before the idle measurement (15s)")
    parser.add_argument("--idle", type=duration, default=15.0, help="length of the idle measurement (15s)")
    parser.add_argument("--timeout", type=duration, default=300.0, help="limit for each agreement (300s)")
    parser.add_argument("--json", action="store_true", help="print JSON")
    options = parser.parse_args(arguments)
    if options.preset is None:
        options.preset = "lan" if options.nodes <= _LAN_NODES_PER_CORE * (psutil.cpu_count() or 1) else "wan"
    if options.kill is None:
        options.kill = max(1, options.nodes // 4)
    if not 0 < options.kill < options.nodes:
        parser.error(f"cannot kill {options.kill} of {options.nodes} nodes: at least one must die, and one survive")
    if options.nodes * _NODE_BYTES > psutil.virtual_memory().available:
        parser.error(f"{options.nodes} nodes need {options.nodes * _NODE_BYTES / 1e9:.1f} GB of free memory")
    return options
