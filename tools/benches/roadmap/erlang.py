"""Idle traffic, and recovery from a partition, of fdn and of Distributed Erlang. It needs root.

Each cluster has two hosts, which are network namespaces. Each node is a process that prints its view at each change.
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
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import fdn
from fdn.bench import erlang
from fdn.hosting.processes.launcher import launch
from fdn.testing import Cluster, until, virtual
from tools.runs import say
from tools.testing import hosts

__all__ = ("measure",)

_SIZES: Final = (6, 36)  # a full mesh, and a cluster that fdn gives HyParView
_HOSTS: Final = ("h1", "h2")
_PORT: Final = 7400
_ROUNDS: Final = 3
_CALM_S: Final = 15.0
_IDLE_S: Final = 60.0
_GIVES_UP_S: Final = 180.0
_LOOK_S: Final = 0.1
# `net_ticktime`, which is four heartbeats, and the seconds between two attempts to connect.
_ERLANG_PACES: Final = {"erlang, default tick": (60, 5), "erlang, equal heartbeat": (4, 1)}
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


def measure() -> dict[str, Any]:
    """Return the figures of each cluster, and Erlang's figures divided by fdn's."""
    if reason := erlang.skip_reason() or hosts.missing():
        say(reason)
        return {}
    rows: dict[str, Any] = {}
    ratios = {}
    for count in _SIZES:
        say(f"erlang: {count} nodes")
        with concurrent.futures.ThreadPoolExecutor(3) as pool:
            runs = {system: pool.submit(_measure, system, count) for system in ("fdn", *_ERLANG_PACES)}
        rows |= {f"{count}, {system}": run.result() for system, run in runs.items()}
        ours = runs.pop("fdn").result()
        for system, run in runs.items():
            theirs = run.result()
            ratios[f"{count}, {system}"] = {
                "outage": round((theirs["detect_s"] + theirs["rejoin_s"]) / (ours["detect_s"] + ours["rejoin_s"]), 2),
                "idle_bytes": round(theirs["idle_bytes_per_s"] / ours["idle_bytes_per_s"], 3),
            }
    simulated: dict[int, dict[str, float]] = {}
    for count in _SIZES:
        _simulate(count, simulated.setdefault(count, {}))
    return {"rounds": _ROUNDS, "clusters": rows, "to_fdn": ratios, "simulated_fdn": simulated}


@virtual
async def _simulate(count: int, row: dict[str, float]) -> None:
    """Cut a cluster in virtual time, and also note when the other half becomes unreachable."""
    half, loop = count // 2, asyncio.get_running_loop()
    async with Cluster(count, preset="lan") as cluster:
        await cluster.advance(_IDLE_S)
        cluster.partition(range(half), range(half, count))
        began = loop.time()
        await until(lambda: all(len(node.reachable()) == half for node in cluster.nodes), timeout_s=_GIVES_UP_S)
        row["unreachable_s"] = round(loop.time() - began, 1)
        await until(lambda: all(len(_living(node)) == half for node in cluster.nodes), timeout_s=_GIVES_UP_S)
        row["dead_s"] = round(loop.time() - began, 1)
        cluster.heal()


def _living(node: fdn.Node) -> list[str]:
    return [member.name for member in node.members() if member.status in ("alive", "suspect")]


def _measure(system: str, count: int) -> dict[str, Any]:
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(contextlib.closing(hosts.Network(_HOSTS)))
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        homes = {f"n{number}": _HOSTS[number % 2] for number in range(count)}

        def start(name: str, host: str, command: Sequence[str]) -> None:
            # Linux shares the processors among sessions.
            stack.enter_context(
                launch(network.on(host, *command), log=folder / name, stderr=None, start_new_session=True)
            )

        def view(name: str) -> set[str]:
            lines = [line for line in (folder / name).read_text().split("\n")[:-1] if line.startswith(f"{name}@")]
            return {member.partition("@")[0] for member in lines[-1].split()} if lines else set()

        def is_whole() -> bool:
            return all(len(view(name)) == count for name in homes)

        def is_split() -> bool:
            return all(homes[other] == host for name, host in homes.items() for other in view(name))

        if system != "fdn":
            for host in _HOSTS:
                start(host, host, ["epmd"])
            time.sleep(1)
        members = [f"{name}@{network.addresses[host]}" for name, host in homes.items()]
        cookie = secrets.token_hex(16)
        for number, (name, host) in enumerate(homes.items()):
            start(name, host, _command(system, number, members, cookie))
            _seconds_until(functools.partial(view, name))  # simultaneous starts would starve the other clusters
        if _seconds_until(is_whole) >= _GIVES_UP_S:
            raise AssertionError(f"{count} nodes of {system} have not formed a cluster")
        time.sleep(_CALM_S)
        sent = _sent_bytes(network)
        time.sleep(_IDLE_S)
        idle = (_sent_bytes(network) - sent) / count / _IDLE_S
        detections, rejoins, rng = [], [], random.Random(count)
        for _ in range(_ROUNDS):
            network.cut(_HOSTS[:1], _HOSTS[1:])
            detections.append(_seconds_until(is_split))
            time.sleep(rng.uniform(5, 15))  # so that no timer keeps in step with the cut
            network.heal()
            rejoins.append(_seconds_until(is_whole))
            time.sleep(_CALM_S + rng.uniform(0, 15))
    return {
        "idle_bytes_per_s": round(idle),
        "detect_s": statistics.median(detections),
        "rejoin_s": statistics.median(rejoins),
        "detections_s": detections,
        "rejoins_s": rejoins,
    }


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
        time.sleep(_LOOK_S)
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
        name=name, bind=f"tcp://{address}:{port}", join=join, join_timeout_s=120, insecure=True
    ) as node:
        facts, printed = node.facts(), None
        while True:
            if (living := _living(node)) != printed:
                print(member, *living, flush=True)
                printed = living
            await anext(facts)


if __name__ == "__main__":
    asyncio.run(_run_node(*sys.argv[1:]))
