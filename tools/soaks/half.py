"""`soak half`: kills or cuts off half of the members at once under mixed traffic, and then brings them back.

The lost half includes a majority of the voters. The soak reports which operations continued meanwhile, and the error of
those that were refused. It also reports how long all writes took to become visible on all nodes, and whether an
acknowledged write is lost.
"""

import asyncio
import collections
import contextlib
import itertools
import signal
import threading
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final

from fdn import Client
from fdn.errors import Error, NoQuorum, Unreachable
from fdn.testing import NodeProcess, ProcessCluster, eventually
from tools.runs import MEASURED, NONE, SOME, RunParser, Targets, equal, report
from tools.soaks.power_cuts import ask, voters

__all__ = ("lose_half", "run", "verdict")

_APP: Final = "import fdn\n\napp = fdn.App('half')\n\n\n@app.service('echo')\ndef echo(value):\n    return value\n"
_VOTERS: Final = 5
_REPLICAS: Final = 3
_PAUSE_S: Final = 0.05  # between two operations of one client; the soak measures availability, not speed
_TIMEOUT_S: Final = 2.0
_LOOK_S: Final = 0.1
_READY_S: Final = 120.0
_SHARE: Final = 0.999


verdict: Final = Targets(
    {
        "gone": SOME,
        "meanwhile.calls.ok": SOME,
        "eventual_writes": SOME,
        "all_visible_s": MEASURED,
        "lost.*": NONE,
        "equal": equal(True),
    }
)


def run(arguments: Sequence[str]) -> int:
    """Run the soak and print its figures. Returns 1 if an acknowledged write is lost, or the nodes differ."""
    parser = RunParser("soak half", __doc__)
    parser.option("--nodes", 10, "number of processes")
    parser.option("--seconds", 10.0, "for which half of the nodes are gone")
    parser.option("--cut", False, "cut the nodes off instead of killing them")
    options = parser.parse_args(arguments)
    with ProcessCluster(faults=options.cut) as cluster:
        result = lose_half(cluster, options.nodes, options.seconds, cut=options.cut)
    return report(options.json, result, verdict(result))


def lose_half(cluster: ProcessCluster, count: int, seconds: float, *, cut: bool = False) -> dict[str, Any]:
    """Start `count` nodes, kill half under traffic, restart them after `seconds`, and compare their data.

    Returns:
        `meanwhile`: for each kind of operation, its successes (`ok`) and longest `gap_s` during the outage. `refused`:
        the error of writes to the consistent store. `visible_s`: from the nodes' return until 99.9 % of the
        acknowledged writes were visible on all nodes; `all_visible_s` for 100 %. `lost`: by kind. `equal`: whether all
        nodes end with the same data, by root hash and by full comparison.
    """
    (cluster.folder / "half.py").write_text(_APP, encoding="utf-8")
    nodes = cluster(count, "--expect", str(count), app="half:app")
    voting = min(_VOTERS, count)
    eventually(f"{voting} vote", lambda: len(voters(nodes[0])) == voting, _READY_S)
    victims, survivors = _halves(nodes, voters(nodes[0]))
    replicas = [node.name for node in (*victims, *survivors[:1])][-_REPLICAS:]
    use = Use(nodes, survivors, replicas)
    try:
        eventually("everything is used", lambda: len(use.acknowledged["eventual"]) >= 5 * count, _READY_S)
        gone_at = time.monotonic()
        if cut:
            cluster.cut(victims)
        else:
            _kill(victims)
        eventually("the others go on", lambda: use.goes_on(gone_at), _READY_S)
        time.sleep(max(0.0, gone_at + seconds - time.monotonic()))
        meanwhile = use.since(gone_at)
        if cut:
            cluster.heal()
        else:
            _start(victims, survivors[0])
        back_at = time.monotonic()
        wanted = {element for element, at in [*use.acknowledged["eventual"].items()] if at < back_at}
        visible_s, all_visible_s = _wait_visible(nodes, wanted, back_at)
    finally:
        use.stop()
    return {
        "nodes": count,
        "gone": [node.name for node in victims],
        "cut": cut,
        "seconds": seconds,
        "meanwhile": meanwhile,
        "refused": use.refused,
        "eventual_writes": len(wanted),
        "visible_s": visible_s,
        "all_visible_s": all_visible_s,
        **_compare(nodes, use, replicas),
    }


def _kill(nodes: Sequence[NodeProcess]) -> None:
    for node in nodes:
        node.send_signal(signal.SIGKILL)
    for node in nodes:
        node.wait()


def _start(nodes: Sequence[NodeProcess], seed: NodeProcess) -> None:
    for node in nodes:
        node.launch([seed.endpoint])
    for node in nodes:
        node.wait_ready()


def _halves(nodes: Sequence[NodeProcess], voting: set[str]) -> tuple[list[NodeProcess], list[NodeProcess]]:
    """Return the victims, which are half of the nodes with a majority of the voters, and the survivors."""
    ranked = sorted(nodes, key=lambda node: node.name not in voting)
    most = len(voting) // 2 + 1
    rest = ranked[len(voting) :] + ranked[most : len(voting)]
    half = len(nodes) // 2
    victims = (ranked[:most] + rest)[:half]
    return victims, [node for node in nodes if node not in victims]


class Use:
    """The traffic: one client per node and kind of operation, all on an event loop in a separate thread.

    Attributes:
        acknowledged: By kind: the time at which each set element was acknowledged, or each key's last number.
        refused: The error message of a failed write to the consistent store.
    """

    def __init__(self, nodes: Sequence[NodeProcess], survivors: Sequence[NodeProcess], replicas: Sequence[str]) -> None:
        self.acknowledged: dict[str, dict[str, float]] = collections.defaultdict(dict)
        self.refused = ""
        self._replicas = replicas
        # by kind: the times of successes on surviving nodes
        self._done: dict[str, list[float]] = collections.defaultdict(list)
        self._stopping = False
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run(nodes, survivors)), name="use")
        self._thread.start()

    def stop(self) -> None:
        """Stop the clients after their current operations."""
        self._stopping = True
        self._thread.join()

    def since(self, at: float) -> dict[str, dict[str, float]]:
        """Return each kind's number of successes and longest gap since the time `at`."""
        now, found = time.monotonic(), {}
        for kind, times in self._done.items():
            later = [at, *(time for time in times if time > at), now]
            gap_s = max(after - before for before, after in itertools.pairwise(later))
            found[kind] = {"ok": len(later) - 2, "gap_s": round(gap_s, 3)}
        return found

    def goes_on(self, at: float) -> bool:
        """Return whether each kind of operation that needs no majority has succeeded since the time `at`."""
        return all(done["ok"] for kind, done in self.since(at).items() if kind != "consistent")

    async def _run(self, nodes: Sequence[NodeProcess], survivors: Sequence[NodeProcess]) -> None:
        kinds: Mapping[str, Callable[[Client, str, int], Awaitable[Any]]] = {
            "calls": lambda client, name, number: client.call("echo", number),
            "events": lambda client, name, number: client.publish("half.news", number),
            "eventual": self._add,
            "sloppy": self._write,
            "local_reads": self._read,
            "consistent": self._put,
        }
        self._done |= {kind: [] for kind in kinds}
        listening = asyncio.create_task(self._listen(survivors[0]))
        await asyncio.gather(
            *(self._repeat(kind, act, node, node in survivors) for node in nodes for kind, act in kinds.items())
        )
        listening.cancel()
        await asyncio.gather(listening, return_exceptions=True)

    async def _repeat(
        self, kind: str, act: Callable[[Client, str, int], Awaitable[Any]], node: NodeProcess, counts: bool
    ) -> None:
        number = 0
        while not self._stopping:
            with contextlib.suppress(Error, KeyError):  # its node is dead, or is not ready yet
                async with Client(node.endpoint, cluster="test", timeout=_TIMEOUT_S, reconnect=False) as client:
                    while not self._stopping:
                        number += 1
                        try:
                            await act(client, node.name, number)
                            if counts and kind != "events":
                                self._done[kind].append(time.monotonic())
                        except Unreachable:
                            raise
                        except Error as error:
                            if kind == "consistent" and counts and (isinstance(error, NoQuorum) or not self.refused):
                                self.refused = str(error)
                        await asyncio.sleep(_PAUSE_S)
            await asyncio.sleep(_PAUSE_S)

    async def _listen(self, node: NodeProcess) -> None:
        async with Client(node.endpoint, cluster="test", timeout=_TIMEOUT_S) as client:
            async for _ in await client.subscribe("half.news"):
                self._done["events"].append(time.monotonic())

    async def _add(self, client: Client, name: str, number: int) -> None:
        element = f"{name}/{number}"
        await client.eventual.set("half").add(element)
        self.acknowledged["eventual"][element] = time.monotonic()

    async def _write(self, client: Client, name: str, number: int) -> None:
        await client.quorum("half", self._replicas, sloppy=True).write(name, str(number))
        self.acknowledged["sloppy"][name] = number

    async def _read(self, client: Client, name: str, number: int) -> None:
        await client.kv.get(f"half/{name}", consistency="local")

    async def _put(self, client: Client, name: str, number: int) -> None:
        await client.kv.put(f"half/{name}", str(number))
        self.acknowledged["consistent"][name] = number


def _wait_visible(nodes: Sequence[NodeProcess], wanted: set[str], since: float) -> tuple[float, float]:
    """Return the seconds until 99.9 %, and until all, of the (write, node) pairs were visible."""
    times: dict[float, float] = {}
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(node.client(_READY_S)) for node in nodes]

        def share() -> float:
            seen = sum(len(wanted.intersection(_elements(client))) for client in clients)
            return seen / (len(wanted) * len(nodes))

        for least in (_SHARE, 1.0):
            eventually(f"{least:.1%} are visible", lambda least=least: share() >= least, _READY_S)  # type: ignore[misc]
            times[least] = round(time.monotonic() - since, 3)
    return times[_SHARE], times[1.0]


def _elements(client: Any) -> list[str]:
    found: list[str] = ask(client, "fdn.eventual.read", {"kind": "set", "name": "half"})
    return found


def _compare(nodes: Sequence[NodeProcess], use: Use, replicas: Sequence[str]) -> dict[str, Any]:
    """Wait for convergence. Return the lost writes, and whether all nodes hold the same set."""
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(node.client(_READY_S)) for node in nodes]
        eventually("all roots are equal", lambda: len({ask(it, "fdn.eventual.root") for it in clients}) == 1, _READY_S)
        contents = [sorted(_elements(client)) for client in clients]
        lost = {"eventual": len({*use.acknowledged["eventual"]}.difference(contents[0])), "sloppy": 0, "consistent": 0}
        registers = {"name": "half", "replicas": [*replicas], "r": len(replicas), "w": 1}
        for name, number in use.acknowledged["sloppy"].items():
            row = ask(clients[0], "fdn.quorum.read", registers | {"key": name})
            lost["sloppy"] += int(row["value"] or 0) < number
        for name, number in use.acknowledged["consistent"].items():
            rows = ask(clients[0], "fdn.kv.get", {"key": f"half/{name}", "timeout_s": 20.0})["rows"]
            lost["consistent"] += int(rows[0]["value"] if rows else 0) < number
    return {"lost": lost, "equal": all(each == contents[0] for each in contents)}
