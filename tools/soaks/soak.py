"""`soak`: a cluster of many real nodes on this machine, measured, paused and killed in part. It reports."""

import argparse
import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from fdn.bench.soak import SoakPlan, soak
from fdn.errors import Error

__all__ = ("run", "table")


def run(arguments: Sequence[str]) -> int:
    """Soak, and print the table or JSON; 1 when the nodes did not all find each other, 2 when it could not begin."""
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
    if options.out is not None:
        options.out.write_text(json.dumps(result, indent=2) + "\n", encoding="utf-8")
    print(json.dumps(result, indent=2) if options.json else "\n".join(table(result)))
    return 0 if result["formation_s"] is not None else 1


def table(result: Mapping[str, Any]) -> list[str]:
    """The result in lines, for people."""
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
    parser = argparse.ArgumentParser(
        prog="python3 -m tools soak",
        description="Starts a cluster of real nodes, many in a process, on real sockets of this machine. Tells how "
        "long it takes until all see all, what a node costs, how fast news travels, and how long it takes to recover "
        "when one of the processes is stopped for a while, and when one is killed.",
    )
    parser.add_argument("--nodes", type=_count, default=100, metavar="N", help="how many nodes (100)")
    parser.add_argument(
        "--processes", type=int, default=0, metavar="N", help="(as many as open files ask for, 4 or more)"
    )
    parser.add_argument("--topology", default="full-mesh", metavar="NAME", help="of the cluster (full-mesh)")
    parser.add_argument("--transport", choices=("tcp", "ipc"), default="tcp", help="(tcp)")
    parser.add_argument(
        "--preset", choices=("local", "lan", "wan"), default="lan", help="of the failure detector (lan)"
    )
    parser.add_argument("--idle", type=float, default=10.0, metavar="SECONDS", help="of measuring an idle cluster (10)")
    parser.add_argument(
        "--pause", type=float, default=10.0, metavar="SECONDS", help="one process is stopped; 0: none (10)"
    )
    parser.add_argument("--no-kill", action="store_true", help="kill no process in the end")
    parser.add_argument("--timeout", type=float, default=120.0, metavar="SECONDS", help="to form, and to recover (120)")
    parser.add_argument("--json", action="store_true", help="for programs instead of the table")
    parser.add_argument("--out", type=Path, metavar="FILE", help="write the JSON there too")
    return parser.parse_args(arguments)


def _count(text: str) -> int:
    number = int(text)
    if number < 2:
        raise ValueError(text)
    return number
