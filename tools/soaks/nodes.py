"""`soak`, or `soak nodes`: a cluster of many real nodes, several in each process, on real sockets of this machine.

It measures the formation, the cost of an idle node, the spread of updates (`news`), and the recovery from a stopped and
from a killed process. It fails if the cluster does not form or recover in time, or if an update does not reach every
node.
"""

import argparse
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from fdn.errors import Error
from tools.runs import MEASURED, Misses, RunParser, Targets, at_least, report
from tools.soaks import SOAKS
from tools.soaks.scale import SoakPlan, soak

__all__ = ("run", "table", "verdict")


def verdict(result: Mapping[str, Any]) -> Misses:
    """Demand a formed cluster, news at every node, and the recovery from each fault that was chosen."""
    recoveries = {f"{fault}.recovery_s": MEASURED for fault in ("pause", "kill") if fault in result}
    return Targets({"formation_s": MEASURED, "news.coverage": at_least(1.0), **recoveries})(result)


def run(arguments: Sequence[str]) -> int:
    """Soak, and print the table or JSON; 1 for a miss, and 2 if the soak could not begin."""
    options = _parse(arguments)
    live = sys.stderr.isatty()

    def say(text: str) -> None:
        print(
            f"\r\x1b[Ksoak: {text}" if live else f"soak: {text}", end="" if live else "\n", file=sys.stderr, flush=True
        )

    plan = SoakPlan(
        nodes=options.nodes,
        processes=options.processes,
        topology=options.topology,
        transport=options.transport,
        preset=options.preset,
        idle_s=options.idle,
        pause_s=options.pause,
        kill=not options.no_kill,
        timeout_s=options.timeout,
        say=say,
    )
    try:
        result = soak(plan)
    except Error as error:
        print(f"\nsoak: {error}" if live else f"soak: {error}", file=sys.stderr)
        return 2
    finally:
        if live:
            print("\r\x1b[K", end="", file=sys.stderr)
    return report(options.json, result, verdict(result), table, options.out)


def table(result: Mapping[str, Any]) -> list[str]:
    """Format the result as text lines."""
    formed = result["formation_s"]
    head = (
        f"{result['nodes']} nodes in {result['processes']} processes, {result['topology']} over {result['transport']}"
    )
    if formed is None:
        return [f"{head}: {result['nodes_without_full_view']} did not see all others in time"]
    busy = f"load average of the machine before: {result['load_average']:.1f}"
    lines = [f"{head}: formed in {formed:.1f} s ({busy})", "a node:"]
    for figure, unit in (
        ("connections_a_node", "TCP connections, by the system's account"),
        ("messages_a_node_second", "messages a second while idle"),
        ("bytes_a_node_second", "bytes a second while idle"),
        ("cpu_percent_a_node", "% of a core while idle"),
        ("memory_mib_a_node", "MiB of memory"),
        ("files_a_node", "open files"),
        ("threads_a_node", "threads"),
    ):
        if result[figure] is not None:
            lines.append(f"  {result[figure]:>10,.2f} {unit}")
    news = result["news"]
    lines.append(
        f"news from one to all: {news['coverage']:.2%} reached, p50 {news['p50_s'] * 1e3:.0f} ms, "
        f"p99 {news['p99_s'] * 1e3:.0f} ms"
    )
    for name, what in (("pause", "stopped and continued"), ("kill", "killed")):
        if name in result:
            took = result[name]["recovery_s"]
            after = "not all agreed in time" if took is None else f"all agreed after {took:.1f} s"
            lines.append(f"{result[name]['nodes']} nodes {what}: {after}")
    return lines


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = RunParser("soak", __doc__)
    parser.epilog = "\n  ".join(("Each of these soaks has its own --help:", *SOAKS, "tests"))
    parser.option("--nodes", 100, "number of nodes", least=2)
    parser.option("--processes", 0, "0: as many as the limit on open files needs, at least 4")
    parser.option("--topology", "full-mesh", "of the cluster")
    parser.option("--transport", "tcp", "between the nodes", choices=("tcp", "ipc"))
    parser.option("--preset", "lan", "of the failure detector", choices=("local", "lan", "wan"))
    parser.option("--idle", 10.0, "seconds of measuring an idle cluster")
    parser.option("--pause", 10.0, "seconds for which one process is stopped; 0: none")
    parser.option("--no-kill", False, "kill no process in the end")
    parser.option("--timeout", 120.0, "seconds to form, and to recover")
    parser.add_argument("--out", type=Path, metavar="FILE", help="write the JSON there too")
    return parser.parse_args(arguments)
