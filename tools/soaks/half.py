"""`soak half`: half of all members are killed at once, or cut off, most voters among them, while everything is used;
then they come back.

It reports what went on meanwhile, what was refused and how, how long it took until what was written everywhere was seen
everywhere, and whether anything that had been acknowledged is lost.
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
_PAUSE_S: Final = 0.05  # between two operations of one client: this is about what goes on, not about speed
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
    """Lose half, and print what came of it; 1 if anything acknowledged was lost, or the nodes are not equal."""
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
        `meanwhile`: of each kind of use how often it was `ok` with half of the nodes gone, and the longest `gap_s`;
        `refused`: what writes to the consistent store were told; `visible_s`: from when all were back until 99.9 % of
        what had been acknowledged was seen by all, and `all_visible_s` for the rest; `lost`, by kind; `equal`: whether
        all nodes hold the same in the end, by root and by comparing everything.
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
    """Half of them, with most of the voters; and the others."""
    ranked = sorted(nodes, key=lambda node: node.name not in voting)
    most = len(voting) // 2 + 1
    rest = ranked[len(voting) :] + ranked[most : len(voting)]
    half = len(nodes) // 2
    victims = (ranked[:most] + rest)[:half]
    return victims, [node for node in nodes if node not in victims]


class Use:
    """Clients of all nodes, each doing one kind of thing again and again, on a loop in a thread of their own.

    Attributes:
        acknowledged: By kind what was acknowledged, and when: elements of a set, or the last number of each key.
        refused: What the consistent store said when it could not write.
    """

    def __init__(self, nodes: Sequence[NodeProcess], survivors: Sequence[NodeProcess], replicas: Sequence[str]) -> None:
        self.acknowledged: dict[str, dict[str, float]] = collections.defaultdict(dict)
        self.refused = ""
        self._replicas = replicas
        self._done: dict[str, list[float]] = collections.defaultdict(list)  # when, of those whose nodes live on
        self._stopping = False
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run(nodes, survivors)), name="use")
        self._thread.start()

    def stop(self) -> None:
        """Let each finish what it does."""
        self._stopping = True
        self._thread.join()

    def since(self, at: float) -> dict[str, dict[str, float]]:
        """What was done since then, by kind."""
        now, found = time.monotonic(), {}
        for kind, times in self._done.items():
            later = [at, *(time for time in times if time > at), now]
            gap_s = max(after - before for before, after in itertools.pairwise(later))
            found[kind] = {"ok": len(later) - 2, "gap_s": round(gap_s, 3)}
        return found

    def goes_on(self, at: float) -> bool:
        """Whether all that needs no majority was done since then."""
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
    """How long it took until 99.9 % of all pairs of a write and a node were there, and until all were."""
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
    """After quiet: what is lost, and whether all hold the same."""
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
