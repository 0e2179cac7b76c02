"""`bench bridge`: a C program's calls and events through `fdn bridge`, in turns with those of an `fdn.Client`.

A body has 64 bytes, and one node handles it. An event counts when the node's subscriber has it.
`*_us` is the processor time of the bridge or the client for one message. `ratio` is the median of the rounds' ratios.
Then events of 1 KiB go to a PULL that reads nothing. `growth_mb` is the bridge's growth after its queues have filled.
In `tunnel`, two pyzmq programs talk in turns: directly, through `zmq.proxy`, through two bridges and the node, and on
the direct path of one bridge with `direct=true`.
With `--against`, it measures only the processor time of typed sockets, beside those of that commit.
"""

import asyncio
import functools
import json
import os
import statistics
import subprocess
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, Final

import zmq

import fdn
from fdn.testing import ProcessCluster
from fdn.testing.node_process import first_line
from tools.benches.bridge_tunnel import measure_tunnel
from tools.benches.bridge_typed import LOADS, measure_typed
from tools.runs import RunParser, Targets, announce, at_least, at_most, report
from tools.testing import components

__all__ = ("app", "run", "verdict")

_BODY: Final = bytes(64)
_EVENTS_PER_CALL: Final = 4  # so that both loads take about equally long
_STEP: Final = 20_000  # events between two readings of the memory; the first two steps fill the queues
_BURST: Final = 1000
_STEPS: Final = 6
_STALL_S: Final = 120.0

verdict: Final = Targets(
    {
        "rates.*.ratio": at_least(0.5),
        "tunnel.one_way_100_b.ratio": at_least(0.6),
        "tunnel.one_way_100_b.direct_path_ratio": at_least(0.8),
        "tunnel.one_way_1_mb.direct_path_ratio": at_least(0.5),
        "tunnel.round_trip_100_b.direct_path_ratio": at_least(0.4),
        "dropped": at_least(_STEP * _STEPS / 2),
        "growth_mb": at_most(10),
    }
)

app = fdn.App("bench")
_ticks = 0


@app.service("bench")
class _Bench:
    def echo(self, body: bytes) -> bytes:
        return body

    def ticks(self) -> int:
        return _ticks


@app.subscribe("tick")
def _on_tick(body: bytes) -> None:
    global _ticks
    _ticks += 1


def run(arguments: Sequence[str]) -> int:
    """Measure, and print the figures. Returns 1 if a target was missed."""
    parser = RunParser("bench bridge", __doc__)
    parser.option("--calls", 50_000, "in each turn; a turn of events has four times as many", least=1)
    parser.option("--window", 64, "open calls", least=1)
    parser.option("--rounds", 5, "of turns", least=1)
    parser.add_argument("--against", metavar="COMMIT", help="typed sockets beside that commit")
    parser.names("--loads", tuple(LOADS), "with --against")
    options = parser.parse_args(arguments)
    if options.against is not None:
        names = options.loads or tuple(LOADS)
        figures = measure_typed(Path(__file__).parents[2], options.against, names, options.calls, options.rounds)
        slower = [name for name, it in figures.items() if name.endswith("_both") and it["verdict"] == "slower"]
        return report(options.json, figures, Targets({f"{it}.ratio": at_most(1) for it in slower})(figures))
    if missing := components.missing_c(Path(__file__).parents[2]):
        parser.error(missing)
    with ProcessCluster() as cluster:
        source = Path(__file__).with_name("bridge_load.c")
        subprocess.run(["cc", "-O2", source, "-lzmq", "-o", cluster.folder / "load"], check=True)
        [node] = cluster.start(1, app="tools.benches.bridge:app")
        bridge = cluster.spawn(
            *("bridge", "--json", "--join", node.endpoint, "--dealer", "bind=0 call=bench.echo"),
            *("--pub", "bind=0", "--pull", "bind=0 subscribe=unread queue=bench"),
            environment={"FDN_CLUSTER": cluster.name},
        )
        addresses = dict(it["socket"].split() for it in json.loads(first_line(bridge))["sockets"])
        result = asyncio.run(_measure(cluster, bridge.pid, addresses, options))
        bridge.terminate()
        result["dropped"] = json.loads(first_line(bridge))["sockets"][-1]["dropped"]
        result["tunnel"] = measure_tunnel(cluster, options.calls, options.rounds)
    return report(options.json, result, verdict(result))


async def _measure(cluster: ProcessCluster, pid: int, addresses: dict[str, str], options: Any) -> dict[str, Any]:
    client = fdn.Client(cluster[0].endpoint, cluster=cluster.name, key_file="", timeout=_STALL_S)

    async def call(count: int) -> None:
        async def caller() -> None:
            for _ in numbers:
                await client.call("bench.echo", _BODY)

        numbers = iter(range(count))
        await asyncio.gather(*(caller() for _ in range(options.window)))

    async def publish(count: int) -> None:
        for _ in range(count):
            await client.publish("tick", _BODY)

    async def through_bridge(kind: str, count: int) -> None:
        command = [f"{cluster.folder}/load", kind, addresses[kind], str(count), str(options.window)]
        await asyncio.to_thread(subprocess.run, command, check=True, timeout=_STALL_S, capture_output=True)

    async def turn(kind: str, load: Callable[[int], Awaitable[None]], sender: int) -> tuple[float, float]:
        count = options.calls * (_EVENTS_PER_CALL if kind == "pub" else 1)
        ticks = await client.call("bench.ticks") + count
        begun_at, used_s = time.monotonic(), _processor_s(sender)
        async with asyncio.timeout(_STALL_S):
            await load(count)
            while kind == "pub" and await client.call("bench.ticks") < ticks:  # noqa: ASYNC110  # another process
                await asyncio.sleep(0.005)
        return count / (time.monotonic() - begun_at), 1e6 * (_processor_s(sender) - used_s) / count

    rates = {}
    async with client:
        for kind, direct in (("dealer", call), ("pub", publish)):
            rounds = []
            for _ in range(options.rounds):
                own = await turn(kind, direct, os.getpid())
                bridged = await turn(kind, functools.partial(through_bridge, kind), pid)
                rounds.append((*own, *bridged, bridged[0] / own[0]))
            medians = (round(statistics.median(it), 2) for it in zip(*rounds, strict=True))
            names = ("client_per_s", "client_us", "bridge_per_s", "bridge_us", "ratio")
            rates[kind] = announce(kind, dict(zip(names, medians, strict=True)))
        return {"rates": rates, **announce("pull", await _unread_pull(client, pid, addresses["pull"]))}


async def _unread_pull(client: fdn.Client, pid: int, address: str) -> dict[str, Any]:
    sizes = []
    with zmq.Context() as context, context.socket(zmq.PULL) as pull:
        pull.connect(address)
        async with asyncio.timeout(_STALL_S):
            while not pull.poll(100):
                await client.publish("unread")
                await client.flush()
        for _ in range(_STEPS):
            for _ in range(_STEP // _BURST):
                for _ in range(_BURST):
                    await client.publish("unread", bytes(1024))
                await client.flush()
                await asyncio.sleep(0.05)  # the events must reach the bridge, and not overflow at the node
            sizes.append(round(int(_status(pid)[21]) * os.sysconf("SC_PAGE_SIZE") / 1e6, 1))
    return {"unread_events": _STEP * _STEPS, "resident_mb": sizes, "growth_mb": round(max(sizes) - sizes[1], 1)}


def _status(pid: int) -> list[str]:
    """Return the fields of proc_pid_stat(5), from the third on."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def _processor_s(pid: int) -> float:
    return sum(map(int, _status(pid)[11:13])) / os.sysconf("SC_CLK_TCK")
