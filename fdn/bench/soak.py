"""A whole cluster of real nodes on this machine: many in a process, over several processes, on real sockets.

Everything is measured from outside or from the system where that is possible: connections, open files, processor time
and memory are what the kernel says of the processes.
"""

import contextlib
import dataclasses
import math
import resource
import signal
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import psutil

from fdn.bench.figures import percentile
from fdn.bench.worker import BenchProcess
from fdn.errors import ConfigError

__all__ = ("SoakPlan", "processes_needed", "soak")

_FILES_A_LINK: Final = 6  # measured: the sockets of a dialled connection and of its monitor, and the peer's end
_FILES_A_NODE: Final = 80  # listeners, contexts, the client side of a few calls
_LINKS_OF_FEW: Final = 24  # of a node in an overlay of few links, while it joins
_CHANNELS: Final = 2  # coordination and gossip; the others open when they are used
_FILES_SPARE: Final = 0.8
_SEEDS: Final = 3  # that each node is given to join through
_MIB: Final = 2**20
_ANSWER_S: Final = 30.0


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SoakPlan:
    """One run.

    Attributes:
        nodes: How many.
        processes: Over how many processes they are spread; 0: as many as the limit of open files asks for, at least 4.
        topology: Of the cluster; full-mesh by default.
        transport: `tcp` or `ipc`.
        preset: Of the failure detector. `lan`, as of nodes on machines of their own: with `local`, four probes a second
            and node, a hundred leave two cores no time for the rest.
        idle_s: Seconds in which nothing happens but what keeps the cluster together.
        news: Announcements whose way to all nodes is measured.
        pause_s: Seconds that one process is stopped (SIGSTOP); 0 leaves it out.
        kill: Whether one process is killed (SIGKILL) in the end.
        timeout_s: For forming, and for each recovery.
        say: Told what is being done.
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
    """Return the number of processes needed under the given limit on open files.

    Raises:
        ConfigError: Not even a single node fits into a process.
    """
    links = plan.nodes - 1 if plan.topology == "full-mesh" else min(plan.nodes - 1, _LINKS_OF_FEW)
    files = _FILES_A_NODE + links * _CHANNELS * _FILES_A_LINK
    fit = int(files_max * _FILES_SPARE) // files
    if fit < 1:
        raise ConfigError(
            f"a node with {links} peers opens about {files:,} files, and a process may open {files_max:,}",
            hint=f"`ulimit -n {2 * files}` before this command, as root if need be; fewer nodes; or an overlay of few "
            "links, --topology hyparview",
        )
    return math.ceil(plan.nodes / fit)


def soak(plan: SoakPlan) -> dict[str, Any]:
    """Start the cluster, measure it, hurt it, and end it.

    Raises:
        ConfigError: The machine's limits do not allow it; says what to do.
        Error: A process has ended by itself.
    """
    needed = processes_needed(plan, resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    processes = plan.processes or min(plan.nodes, max(4, needed))
    if processes < needed:
        raise ConfigError(
            f"{plan.nodes} nodes in {processes} processes open too many files for each", hint=f"--processes {needed}"
        )
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="fdn-soak-"))
        # What is the default is left out, so that every version of the node can be soaked.
        settings: dict[str, Any] = {} if plan.topology == "full-mesh" else {"topology": plan.topology}
        settings["preset"] = plan.preset
        settings["join_timeout_s"] = plan.timeout_s
        plan.say(f"starting {processes} processes")
        hosts = [stack.enter_context(BenchProcess("soak-host", settings=settings)) for _ in range(processes)]
        result = _Run(plan, hosts, folder).measure()
        for host in hosts:
            # An orderly stop of all nodes takes longer than the measurement, and shows nothing.
            host.close(at_once=True)
        return result


class _Run:
    def __init__(self, plan: SoakPlan, hosts: Sequence[BenchProcess], folder: str) -> None:
        self._plan = plan
        self._hosts = list(hosts)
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
        if result["formation_s"] is None:
            return result
        result |= self._idle()
        result["news"] = self._spread()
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
        # One in each process first, then the others through these, so that no single node has to welcome them all.
        join = [self._start([0], first=True, join=[])[0]]
        join += self._start(range(1, len(self._hosts)), first=True, join=join)
        self._start(range(len(self._hosts)), first=False, join=join)
        started_s = time.monotonic() - begun
        plan.say("waiting for membership to converge")
        seen = self._wait("see", plan.timeout_s, count=plan.nodes)
        return {
            "started_s": started_s,
            "formation_s": None if seen["missing"] else seen["at"][-1] - begun,
            "nodes_without_full_view": len(seen["missing"]),
        }

    def _start(self, places: Sequence[int], *, first: bool, join: Sequence[str]) -> list[str]:
        """The first node, or all others, of these processes; returns their endpoints."""
        told = []
        for place in places:
            binds = dict(list(self._binds[place].items())[:1] if first else list(self._binds[place].items())[1:])
            if binds:
                nearest = [*join[place : place + 1], *join[: _SEEDS - 1]]
                self._hosts[place].tell("start", binds=binds, join=list(dict.fromkeys(nearest)))
                told.append(self._hosts[place])
        return [host.answer(self._plan.timeout_s + _ANSWER_S)["endpoint"] for host in told]

    def _idle(self) -> dict[str, Any]:
        """What it costs to be there: figures a node, by the system's own account but for the bytes."""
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
            # Each connection has both its ends here. Those of ipc are no TCP connections, and are not counted.
            "connections_a_node": connections / 2 / plan.nodes if plan.transport == "tcp" else None,
            "messages_a_node_second": (after["messages"] - before["messages"]) / node_seconds,
            "bytes_a_node_second": (after["bytes"] - before["bytes"]) / node_seconds,
            "cpu_percent_a_node": 100.0 * (cpu_after - cpu_before) / node_seconds,
            "memory_mib_a_node": sum(process.memory_info().rss for process in processes) / _MIB / plan.nodes,
            "files_a_node": sum(process.num_fds() for process in processes) / plan.nodes,
            "threads_a_node": sum(process.num_threads() for process in processes) / plan.nodes,
        }

    def _spread(self) -> dict[str, Any]:
        """How long it takes until all know what one node announces: a new service."""
        plan, took, reached = self._plan, [], 0
        for number in range(plan.news):
            plan.say(f"news {number + 1} of {plan.news}")
            name = f"soak.news-{number}"
            told = self._hosts[number % len(self._hosts)].ask("offer", _ANSWER_S, name=name)
            heard = self._wait("hear", plan.timeout_s / 4, node=told["node"], name=name)
            took += [at - told["at"] for at in heard["at"]]
            reached += len(heard["at"])
        ordered = sorted(took) or [0.0]
        return {
            "sent": plan.news,
            "coverage": reached / (plan.news * plan.nodes) if plan.news else None,
            "p50_s": percentile(ordered, 0.5),
            "p99_s": percentile(ordered, 0.99),
            "max_s": ordered[-1],
        }

    def _pause(self) -> dict[str, Any]:
        """One process does nothing for a while; all its nodes must be seen by all again."""
        plan, host = self._plan, self._hosts[-1]
        plan.say(f"one process stopped for {plan.pause_s:g} s")
        host.signal(signal.SIGSTOP)
        try:
            time.sleep(plan.pause_s)
        finally:
            host.signal(signal.SIGCONT)
        return {"nodes": len(self._binds[-1]), "stopped_s": plan.pause_s} | self._recover(plan.nodes)

    def _kill(self) -> dict[str, Any]:
        """One process is killed; all others must hold its nodes dead, and see each other."""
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
        answers = self._everybody("sent", _ANSWER_S)
        return {figure: sum(answer[figure] for answer in answers) for figure in ("messages", "bytes")}

    def _wait(self, order: str, timeout_s: float, **arguments: Any) -> dict[str, Any]:
        answers = self._everybody(order, timeout_s + _ANSWER_S, within_s=timeout_s, **arguments)
        return {
            "at": sorted(at for answer in answers for at in answer["at"]),
            "missing": [name for answer in answers for name in answer["missing"]],
        }

    def _everybody(self, order: str, wait_s: float, **arguments: Any) -> list[dict[str, Any]]:
        for host in self._hosts:
            host.tell(order, **arguments)
        return [host.answer(wait_s) for host in self._hosts]


def _cpu_s(processes: Sequence[psutil.Process]) -> float:
    return sum(sum(process.cpu_times()[:2]) for process in processes)
