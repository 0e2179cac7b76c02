"""Idle traffic, and recovery from a partition, of fdn and of Distributed Erlang. Real clusters need root.

Each cluster has two hosts, which are network namespaces. Each node is a process that prints its view at each change.
All clusters run at the same time, because they are idle for most of it. Each figure is printed as soon as it is known.
"""

import asyncio
import concurrent.futures
import contextlib
import functools
import logging
import random
import secrets
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import fdn
from fdn.bench import erlang
from fdn.hosting.processes.launcher import launch
from fdn.testing import Cluster
from fdn.testing.clock import VirtualLoop
from tools.runs import announce, say
from tools.testing import hosts

__all__ = ("FIGURES", "SYSTEMS", "ErlangPlan", "measure")

FIGURES: Final = ("idle", "cut", "simulated")
# `net_ticktime`, which is four heartbeats, and the seconds between two attempts to connect.
_ERLANG_PACES: Final = {"erlang-default": (60, 5), "erlang-equal": (4, 1)}
SYSTEMS: Final = ("fdn", *_ERLANG_PACES)
_HOSTS: Final = ("h1", "h2")
_PORT: Final = 7400
_SERVICE: Final = "echo"
_AVOIDED: Final = "?"  # in a printed view, it follows each live member that gets no calls
_CALM_S: Final = 15.0
_GIVES_UP_S: Final = 180.0
_POLL_S: Final = 0.1
_SIMULATED_CPU_S_MAX: Final = 600.0  # the default of `VirtualLoop` is meant for a test of a few nodes
# Erlang does not reconnect by itself. This program dials all missing nodes at once, at a fixed interval.
_ERLANG: Final = """
spawn(fun Dial() ->
    [spawn(net_kernel, connect_node, [Node]) || Node <- [{nodes}] -- [node() | nodes()]],
    timer:sleep({dial_s} * 1000),
    Dial()
end),
net_kernel:monitor_nodes(true),
(fun Print() -> io:format("~s~n", [[[atom_to_list(It), " "] || It <- [node() | nodes()]]]), receive _ -> Print() end
end)()."""


class ErlangPlan(NamedTuple):
    """The figures to measure, and the clusters to measure them on.

    Attributes:
        sizes: The nodes of each cluster. By default these are a full mesh, and a cluster that fdn gives HyParView.
        rounds: The cuts of each cluster.
        idle_s: The seconds over which idle bytes are counted.
        side: The nodes on the first side of a cut; 0 stands for half of them.
    """

    figures: Collection[str] = FIGURES
    systems: Collection[str] = SYSTEMS
    sizes: Sequence[int] = (6, 36)
    rounds: int = 3
    idle_s: float = 60.0
    side: int = 0

    def first_side(self, count: int) -> list[int]:
        """Return the numbers of the nodes on the first side of a cut. They are spread over the order of starts."""
        size = min(self.side, count - 1) or count // 2
        return [place * count // size for place in range(size)]


def measure(plan: ErlangPlan) -> dict[str, Any]:
    """Return the figures of each cluster, and Erlang's figures divided by fdn's."""
    result: dict[str, Any] = {"rounds": plan.rounds}
    if {"idle", "cut"} & {*plan.figures}:
        if reason := (erlang.skip_reason() if {*plan.systems} != {"fdn"} else "") or hosts.missing():
            say(reason)
        else:
            rows = _measure_clusters(plan)
            result["clusters"] = {f"{count}, {system}": row for (count, system), row in rows.items()}
            ours = {count: row for (count, system), row in rows.items() if system == "fdn"}
            result["calls"] = {count: {"avoid_s": row["avoid_s"]} for count, row in ours.items() if "avoid_s" in row}
            result["to_fdn"] = {
                f"{count}, {system}": _ratios(row, ours[count])
                for (count, system), row in rows.items()
                if system != "fdn" and ours
            }
            announce("Erlang to fdn", result["to_fdn"])
    if "simulated" in plan.figures:
        result["simulated_fdn"] = {count: _simulate(count, plan) for count in plan.sizes}
    return result


def _ratios(theirs: dict[str, Any], ours: dict[str, Any]) -> dict[str, float]:
    ratios = {}
    if "outage_s" in ours:
        ratios["outage"] = round(theirs["outage_s"] / ours["outage_s"], 2)
    if "idle_bytes_per_s" in ours:
        ratios["idle_bytes"] = round(theirs["idle_bytes_per_s"] / ours["idle_bytes_per_s"], 3)
    return ratios


def _medians(cuts: Sequence[dict[str, float]]) -> dict[str, Any]:
    """Return the median of each figure over the cuts. An outage is a cut's detection and its rejoin together."""
    medians = {figure: round(statistics.median(cut[figure] for cut in cuts), 2) for figure in cuts[0]}
    outages = [round(cut["detect_s"] + cut["rejoin_s"], 1) for cut in cuts]
    return medians | {"outage_s": statistics.median(outages), "outages_s": outages}


# -- real clusters


def _measure_clusters(plan: ErlangPlan) -> dict[tuple[int, str], dict[str, Any]]:
    """Form all clusters, and then measure them together. A cluster that fails does not interrupt the others."""
    clusters = [_TwoHostCluster(system, count, plan) for count in plan.sizes for system in plan.systems]
    with contextlib.ExitStack() as stack, concurrent.futures.ThreadPoolExecutor(len(clusters)) as pool:
        for cluster in clusters:
            stack.callback(cluster.close)
        for formed in [pool.submit(cluster.form) for cluster in clusters]:
            formed.result()
        time.sleep(_CALM_S)
        runs = {(cluster.count, cluster.system): pool.submit(cluster.measure) for cluster in clusters}
        return {key: run.result() for key, run in runs.items()}


class _TwoHostCluster:
    """The processes of one system, on two hosts of their own."""

    def __init__(self, system: str, count: int, plan: ErlangPlan) -> None:
        self.system = system
        self.count = count
        self._plan = plan
        self._title = f"{count} nodes, {system}"
        first_side = plan.first_side(count)
        self._homes = {f"n{number}": _HOSTS[number not in first_side] for number in range(count)}
        self._stack = contextlib.ExitStack()
        self.close = self._stack.close

    def form(self) -> None:
        """Start the nodes, and wait until each sees all others."""
        self._network = self._stack.enter_context(contextlib.closing(hosts.Network(_HOSTS)))
        self._folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory()))
        if self.system != "fdn":
            for host in _HOSTS:
                self._start(host, host, ["epmd"])
            time.sleep(1)
        members = [f"{name}@{self._network.addresses[host]}" for name, host in self._homes.items()]
        cookie = secrets.token_hex(16)
        for number, (name, host) in enumerate(self._homes.items()):
            self._start(name, host, _command(self.system, number, members, cookie))
            _seconds_until(functools.partial(self._view, name))  # simultaneous starts would starve the other clusters
        if _seconds_until(self._is_whole) >= _GIVES_UP_S:
            raise AssertionError(f"{self._title}: no cluster has formed")
        say(f"{self._title}: formed")

    def measure(self) -> dict[str, Any]:
        """Return the figures of the plan."""
        row: dict[str, Any] = {}
        if "idle" in self._plan.figures:
            sent = _sent_bytes(self._network)
            time.sleep(self._plan.idle_s)
            idle = (_sent_bytes(self._network) - sent) / self.count / self._plan.idle_s
            row |= announce(self._title, {"idle_bytes_per_s": round(idle)})
        if "cut" in self._plan.figures:
            rng = random.Random(self.count)
            row |= announce(self._title, _medians([self._cut(number, rng) for number in range(self._plan.rounds)]))
        return row

    def _cut(self, number: int, rng: random.Random) -> dict[str, float]:
        """Time one cut: until calls avoid the other side, until that side is dead, and from the healing until whole."""
        time.sleep(rng.uniform(0, 15) + _CALM_S if number else 0)  # so that no timer keeps in step with the cut
        title = f"{self._title}, cut {number + 1}"
        self._network.cut(_HOSTS[:1], _HOSTS[1:])
        began = time.monotonic()
        cut = announce(title, {"avoid_s": _seconds_until(self._is_avoided)})
        _seconds_until(self._is_split)
        cut |= announce(title, {"detect_s": round(time.monotonic() - began, 1)})
        time.sleep(rng.uniform(5, 15))
        self._network.heal()
        return cut | announce(title, {"rejoin_s": _seconds_until(self._is_whole)})

    def _start(self, name: str, host: str, command: Sequence[str]) -> None:
        # Linux shares the processors among sessions.
        process = launch(self._network.on(host, *command), log=self._folder / name, stderr=None, start_new_session=True)
        self._stack.enter_context(process)

    def _view(self, name: str) -> dict[str, bool]:
        """Return the members that a node believes alive, each with whether it gets that node's calls."""
        lines = [line for line in (self._folder / name).read_text().split("\n")[:-1] if line.startswith(f"{name}@")]
        members = lines[-1].split() if lines else ()
        return {member.partition("@")[0].rstrip(_AVOIDED): not member.endswith(_AVOIDED) for member in members}

    def _is_whole(self) -> bool:
        return all(len(self._view(name)) == self.count for name in self._homes)

    def _is_split(self) -> bool:
        return all(self._homes[other] == host for name, host in self._homes.items() for other in self._view(name))

    def _is_avoided(self) -> bool:
        return all(
            self._homes[other] == host or not is_called
            for name, host in self._homes.items()
            for other, is_called in self._view(name).items()
        )


def _command(system: str, number: int, members: Sequence[str], cookie: str) -> list[str]:
    if system == "fdn":
        return [sys.executable, "-m", __name__, members[number], str(_PORT + 4 * number), members[0]]
    tick_s, dial_s = _ERLANG_PACES[system]
    program = _ERLANG.format(nodes=", ".join(f"'{member}'" for member in members), dial_s=dial_s)
    options = f"-noinput +S 1 +sbwt none -start_epmd false -setcookie {cookie} -kernel net_ticktime {tick_s}"
    return ["env", "ERL_CRASH_DUMP_BYTES=0", "erl", *options.split(), "-name", members[number], "-eval", program]


def _seconds_until(condition: Callable[[], object]) -> float:
    """Return the seconds until the condition holds, or the time limit."""
    began = time.monotonic()
    while (waited_s := time.monotonic() - began) < _GIVES_UP_S and not condition():
        time.sleep(_POLL_S)
    return round(waited_s, 1)


def _sent_bytes(network: hosts.Network) -> int:
    """Return the kernel's count of sent IP bytes on both hosts, with headers, acknowledgements and loopback."""
    total = 0
    for host in _HOSTS:
        lines = subprocess.check_output(network.on(host, "cat", "/proc/net/netstat"), text=True).splitlines()
        names, values = (line.split() for line in lines if line.startswith("IpExt:"))
        total += int(values[names.index("OutOctets")])
    return total


async def _run_node(member: str, port: str, seed: str) -> None:
    logging.disable(logging.WARNING)
    name, address = member.split("@")
    join = [f"tcp://{seed.partition('@')[2]}:{_PORT}"]
    async with fdn.Node(
        _app(), name=name, bind=f"tcp://{address}:{port}", join=join, join_timeout_s=120, insecure=True
    ) as node:
        facts, printed = node.facts(), None
        while True:
            called = _called(node)
            if (view := [it if it in called else it + _AVOIDED for it in _living(node)]) != printed:
                print(member, *view, flush=True)
                printed = view
            await anext(facts)


def _app() -> fdn.App:
    app = fdn.App()

    @app.service(_SERVICE)
    async def echo() -> None:
        """Do nothing: only the choice of an instance is measured."""

    return app


def _living(node: fdn.Node) -> list[str]:
    return [member.name for member in node.members() if member.status in ("alive", "suspect")]


def _called(node: fdn.Node) -> set[str]:
    """Return the members among which a node balances its calls."""
    return {instance.node_name for instance in node.registry.instances(_SERVICE) if instance.is_well}


# -- simulated clusters


def _simulate(count: int, plan: ErlangPlan) -> dict[str, Any]:
    """Return the figures of the same cuts of fdn in virtual time."""
    logging.disable(logging.WARNING)  # each node warns of each accusation
    with asyncio.Runner(loop_factory=lambda: VirtualLoop(_SIMULATED_CPU_S_MAX)) as runner:
        return _medians(runner.run(_simulated_cuts(count, plan)))


async def _simulated_cuts(count: int, plan: ErlangPlan) -> list[dict[str, float]]:
    loop, rng, cuts = asyncio.get_running_loop(), random.Random(count), []

    async def seconds_until(holds: Callable[[fdn.Node], bool], began: float) -> float:
        while loop.time() - began < _GIVES_UP_S and not all(map(holds, cluster.nodes)):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        return round(loop.time() - began, 1)

    async with Cluster(count, app=_app(), preset="lan") as cluster:
        first = {cluster[number].name for number in plan.first_side(count)}
        second = {node.name for node in cluster.nodes} - first
        sides = {name: side for side in (first, second) for name in side}
        for number in range(plan.rounds):
            await asyncio.sleep(_CALM_S + rng.uniform(0, 15))
            cluster.partition(first, second)
            began = loop.time()
            cut = {"avoid_s": await seconds_until(lambda node: _called(node) <= sides[node.name], began)}
            cut["detect_s"] = await seconds_until(lambda node: sides[node.name].issuperset(_living(node)), began)
            await asyncio.sleep(rng.uniform(5, 15))
            cluster.heal()
            cut["rejoin_s"] = await seconds_until(lambda node: len(_living(node)) == count, loop.time())
            cuts.append(announce(f"{count} nodes, simulated fdn, cut {number + 1}", cut))
    return cuts


if __name__ == "__main__":
    asyncio.run(_run_node(*sys.argv[1:]))
