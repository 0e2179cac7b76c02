"""The scale benchmark behind `tools soak`: a large cluster of real nodes on one machine, many per process.

It measures cluster formation, the idle cost of a node, the propagation of an announcement, and the recovery after a
process is frozen or killed. Connections, open files, CPU time and memory are the kernel's figures for the processes,
not the nodes' own.
"""

import contextlib
import dataclasses
import math
import resource
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import psutil

from fdn.bench.round_statistics import percentile
from fdn.bench.worker import BenchProcess
from fdn.errors import ConfigError

__all__ = ("SoakPlan", "processes_needed", "soak", "start_host")

_FILES_PER_LINK: Final = 6  # measured: the sockets of a dialled connection and of its monitor, and the peer's end
_FILES_PER_NODE: Final = 80  # listeners, contexts, and the client side of a few calls
_OVERLAY_LINKS: Final = 24  # the links of one node in a partial-view overlay, while it joins
_CHANNELS: Final = 2  # coordination and gossip; the others open when they are used
_FILES_USABLE_SHARE: Final = 0.8
_SEEDS: Final = 3  # the number of seeds that each node gets
_MIB: Final = 2**20
_REPLY_TIMEOUT_S: Final = 30.0


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SoakPlan:
    """The options of one run of the scale benchmark.

    Attributes:
        nodes: The number of nodes.
        processes: The number of host processes. 0 means as many as the limit on open files requires, and at least 4.
        topology: The cluster's topology.
        transport: `tcp` or `ipc`.
        preset: The failure detector's preset. With `local`, each node probes four times a second, and 100 nodes
            saturate two cores. The default is therefore `lan`.
        idle_s: The duration of the idle phase, which has only membership traffic.
        news: The number of service announcements whose propagation to all nodes is timed.
        pause_s: How long one process is frozen with SIGSTOP; 0 skips this phase.
        kill: Whether one process is killed with SIGKILL at the end.
        timeout_s: The time limit for the formation, and for each recovery.
        say: Called with a progress message when a step begins.
    """

    nodes: int = 100
    processes: int = 0
    topology: str = "full-mesh"
    transport: str = "tcp"
    preset: str = "lan"
    idle_s: float = 10.0
    news: int = 10
    pause_s: float = 10.0
    kill: bool = True
    timeout_s: float = 120.0
    say: Callable[[str], object] = lambda text: None


def processes_needed(plan: SoakPlan, files_max: int) -> int:
    """Return the number of processes needed if each may open `files_max` files.

    Raises:
        ConfigError: Not even a single node fits into a process.
    """
    links = plan.nodes - 1 if plan.topology == "full-mesh" else min(plan.nodes - 1, _OVERLAY_LINKS)
    files = _FILES_PER_NODE + links * _CHANNELS * _FILES_PER_LINK
    fit = int(files_max * _FILES_USABLE_SHARE) // files
    if fit < 1:
        raise ConfigError(
            f"a node with {links} peers opens about {files:,} files, and a process may open {files_max:,}",
            hint=f"`ulimit -n {2 * files}` before this command, as root if need be; fewer nodes; or an overlay of few "
            "links, --topology hyparview",
        )
    return math.ceil(plan.nodes / fit)


def start_host(settings: Mapping[str, Any]) -> BenchProcess:
    """Start a process of `tools.soaks.scale_nodes`. `settings` apply to each of its nodes."""
    return BenchProcess("soak-host", (sys.executable, "-m", "tools.soaks.scale_nodes"), settings=settings)


def soak(plan: SoakPlan) -> dict[str, Any]:
    """Start the cluster, measure it, inject the faults, and stop it.

    Raises:
        ConfigError: The machine's limits are too low for the plan. The hint says what to change.
        Error: A host process exited unexpectedly.
    """
    # Index 1 is the hard limit.
    needed = processes_needed(plan, resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    processes = plan.processes or min(plan.nodes, max(4, needed))
    if processes < needed:
        raise ConfigError(
            f"{plan.nodes} nodes in {processes} processes open too many files for each", hint=f"--processes {needed}"
        )
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="fdn-soak-"))
        # The default topology is not passed, so that every version of the node can be measured.
        settings: dict[str, Any] = {} if plan.topology == "full-mesh" else {"topology": plan.topology}
        settings["preset"] = plan.preset
        settings["join_timeout_s"] = plan.timeout_s
        plan.say(f"starting {processes} processes")
        hosts = [stack.enter_context(start_host(settings)) for _ in range(processes)]
        result = _Run(plan, hosts, folder).measure()
        for host in hosts:
            # An orderly stop of all nodes takes longer than the measurement, and shows nothing.
            host.close(at_once=True)
        return result


class _Run:
    """The phases of one run, over the host processes that run the nodes."""

    def __init__(self, plan: SoakPlan, hosts: Sequence[BenchProcess], folder: str) -> None:
        self._plan = plan
        self._hosts = list(hosts)
        # For each host, the bind endpoints of its nodes by node name.
        self._binds: list[dict[str, str]] = [{} for _ in hosts]
        for number in range(plan.nodes):
            bind = "tcp://127.0.0.1:0" if plan.transport == "tcp" else f"ipc://{folder}/n{number}"
            self._binds[number % len(hosts)][f"n{number}"] = bind

    def measure(self) -> dict[str, Any]:
        plan = self._plan
        result: dict[str, Any] = {
            "nodes": plan.nodes,
            "processes": len(self._hosts),
            "topology": plan.topology,
            "transport": plan.transport,
            "preset": plan.preset,
            "load_average": psutil.getloadavg()[0],
            **self._form(),
        }
        # The cluster did not form within `timeout_s`.
        if result["formation_s"] is None:
            return result
        result |= self._idle()
        result["news"] = self._propagate()
        if plan.pause_s and len(self._hosts) > 1:
            result["pause"] = self._pause()
        if plan.kill and len(self._hosts) > 1:
            result["kill"] = self._kill()
        return result

    def _form(self) -> dict[str, Any]:
        """Measure the time from the first node's start until every node reaches every other."""
        plan = self._plan
        plan.say(f"starting {plan.nodes} nodes")
        begun = time.monotonic()
        # Start one node per process first. The others join through those, so that no single seed handles every join.
        join = [self._start([0], first=True, join=[])[0]]
        join += self._start(range(1, len(self._hosts)), first=True, join=join)
        self._start(range(len(self._hosts)), first=False, join=join)
        started_s = time.monotonic() - begun
        plan.say("waiting for membership to converge")
        # The command `see` waits until every node has `count` live members, and reaches them all.
        seen = self._wait("see", plan.timeout_s, count=plan.nodes)
        return {
            "started_s": started_s,
            "formation_s": None if seen["missing"] else seen["at"][-1] - begun,
            "nodes_without_full_view": len(seen["missing"]),
        }

    def _start(self, indexes: Sequence[int], *, first: bool, join: Sequence[str]) -> list[str]:
        """Start the first node, or all further nodes, of the hosts at `indexes`. Return each host's first endpoint."""
        starting = []
        for index in indexes:
            binds = dict(list(self._binds[index].items())[:1] if first else list(self._binds[index].items())[1:])
            if binds:
                # The seeds: the host's own first node if it runs already, then those of the first hosts.
                nearest = [*join[index : index + 1], *join[: _SEEDS - 1]]
                self._hosts[index].send("start", binds=binds, join=list(dict.fromkeys(nearest)))
                starting.append(self._hosts[index])
        return [host.read_reply(self._plan.timeout_s + _REPLY_TIMEOUT_S)["endpoint"] for host in starting]

    def _idle(self) -> dict[str, Any]:
        """Measure the idle cost per node.

        Messages and bytes come from the nodes' counters, the rest from the kernel.
        """
        plan = self._plan
        plan.say(f"idle for {plan.idle_s:g} s")
        processes = [psutil.Process(host.pid) for host in self._hosts]
        before, cpu_before, begun = self._received(), _cpu_s(processes), time.monotonic()
        time.sleep(plan.idle_s)
        after, cpu_after, took_s = self._received(), _cpu_s(processes), time.monotonic() - begun
        connections = sum(
            connection.status == psutil.CONN_ESTABLISHED
            for process in processes
            for connection in process.net_connections(kind="tcp")
        )
        node_seconds = plan.nodes * took_s
        return {
            # Both ends of each connection are counted here. Connections over ipc are not counted at all.
            "connections_a_node": connections / 2 / plan.nodes if plan.transport == "tcp" else None,
            "messages_a_node_second": (after["messages"] - before["messages"]) / node_seconds,
            "bytes_a_node_second": (after["bytes"] - before["bytes"]) / node_seconds,
            "cpu_percent_a_node": 100.0 * (cpu_after - cpu_before) / node_seconds,
            "memory_mib_a_node": sum(process.memory_info().rss for process in processes) / _MIB / plan.nodes,
            "files_a_node": sum(process.num_fds() for process in processes) / plan.nodes,
            "threads_a_node": sum(process.num_threads() for process in processes) / plan.nodes,
        }

    def _propagate(self) -> dict[str, Any]:
        """Announce new services one at a time, and measure how long each takes to reach all nodes."""
        plan, took, reached = self._plan, [], 0
        for number in range(plan.news):
            plan.say(f"news {number + 1} of {plan.news}")
            name = f"soak.news-{number}"
            announced = self._hosts[number % len(self._hosts)].request("offer", _REPLY_TIMEOUT_S, name=name)
            # The command `hear` waits until every node knows of the service.
            learned = self._wait("hear", plan.timeout_s / 4, node=announced["node"], name=name)
            took += [at - announced["at"] for at in learned["at"]]
            reached += len(learned["at"])
        ordered = sorted(took) or [0.0]
        return {
            "sent": plan.news,
            "coverage": reached / (plan.news * plan.nodes) if plan.news else None,
            "p50_s": percentile(ordered, 0.5),
            "p99_s": percentile(ordered, 0.99),
            "max_s": ordered[-1],
        }

    def _pause(self) -> dict[str, Any]:
        """Freeze one process for `pause_s`, and measure the time until all nodes reach each other again."""
        plan, host = self._plan, self._hosts[-1]
        plan.say(f"one process stopped for {plan.pause_s:g} s")
        host.signal(signal.SIGSTOP)
        try:
            time.sleep(plan.pause_s)
        finally:
            host.signal(signal.SIGCONT)
        return {"nodes": len(self._binds[-1]), "stopped_s": plan.pause_s} | self._recover(plan.nodes)

    def _kill(self) -> dict[str, Any]:
        """Kill one process, and measure the time until the survivors consider its nodes dead and reach each other."""
        plan = self._plan
        plan.say("one process killed")
        self._hosts.pop().signal(signal.SIGKILL)
        killed = len(self._binds.pop())
        return {"nodes": killed} | self._recover(plan.nodes - killed)

    def _recover(self, count: int) -> dict[str, Any]:
        begun = time.monotonic()
        seen = self._wait("see", self._plan.timeout_s, count=count)
        return {
            "recovery_s": None if seen["missing"] else max(0.0, seen["at"][-1] - begun),
            "nodes_without_full_view": len(seen["missing"]),
        }

    def _received(self) -> Mapping[str, int]:
        # Despite its name, the command `sent` returns what the nodes have received.
        replies = self._request_all("sent", _REPLY_TIMEOUT_S)
        return {figure: sum(reply[figure] for reply in replies) for figure in ("messages", "bytes")}

    def _wait(self, command: str, timeout_s: float, **arguments: Any) -> dict[str, Any]:
        """Run a waiting command on all hosts. Return when each node met its condition, and the nodes that did not."""
        replies = self._request_all(command, timeout_s + _REPLY_TIMEOUT_S, within_s=timeout_s, **arguments)
        return {
            "at": sorted(at for reply in replies for at in reply["at"]),
            "missing": [name for reply in replies for name in reply["missing"]],
        }

    def _request_all(self, order: str, wait_s: float, **arguments: Any) -> list[dict[str, Any]]:
        for host in self._hosts:
            host.send(order, **arguments)
        return [host.read_reply(wait_s) for host in self._hosts]


def _cpu_s(processes: Sequence[psutil.Process]) -> float:
    # User plus system seconds.
    return sum(sum(process.cpu_times()[:2]) for process in processes)
