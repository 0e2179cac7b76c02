"""`soak power-cuts`: repeatedly kills all members of a cluster at once, during writes.

Every acknowledged write must survive. A write that was in flight may or may not survive.
"""

import contextlib
import math
import signal
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

from fdn.errors import Error
from fdn.sync import Client
from fdn.testing import NodeProcess, ProcessCluster, eventually
from tools.runs import NONE, SOME, RunParser, Targets, report

__all__ = ("Load", "ask", "cut", "lost", "rows", "run", "three_voters", "verdict", "voters")

_WRITERS: Final = 4
_LOADED_S: Final = 1.0  # of writing, at least, before each cut


verdict: Final = Targets({"rounds": SOME, "writes": SOME, "lost": NONE})


def run(arguments: Sequence[str]) -> int:
    """Run the soak and print its figures. Returns 1 if an acknowledged write was lost."""
    parser = RunParser("soak power-cuts", __doc__)
    parser.option("--rounds", 50, "number of power cuts")
    options = parser.parse_args(arguments)
    with ProcessCluster() as cluster:
        result = cut(three_voters(cluster), options.rounds)
    return report(options.json, result, verdict(result))


def cut(nodes: Sequence[NodeProcess], rounds: int) -> dict[str, int]:
    """Kill all nodes at once under load, and start them again, `rounds` times.

    Returns:
        `rounds`; `writes` that were acknowledged; and how many of these were `lost`.
    """
    writes = missing = 0
    for number in range(rounds):
        load = Load(nodes, f"round/{number}")
        eventually("all writers write", lambda load=load: len(load.acknowledged) == _WRITERS, 60.0)  # type: ignore[misc]
        time.sleep(_LOADED_S)
        for node in nodes:
            node.send_signal(signal.SIGKILL)
        acknowledged = load.stop()
        for node in nodes:
            node.wait()
        _start(nodes)
        writes += sum(acknowledged.values())
        missing += lost(acknowledged, nodes[-1])
    return {"rounds": rounds, "writes": writes, "lost": missing}


def lost(acknowledged: Mapping[str, int], node: NodeProcess) -> int:
    """How many acknowledged writes a node does not know of."""
    found = rows(node)
    return sum(max(0, count - int(found.get(key, "0"))) for key, count in acknowledged.items())


class Load:
    """Writer threads that each increment a key of their own, until `stop` is called.

    Attributes:
        acknowledged: The last acknowledged number of each key.
        gap_s: The longest time between two acknowledgements.
    """

    def __init__(self, nodes: Sequence[NodeProcess], prefix: str = "writer") -> None:
        self.acknowledged: dict[str, int] = {}
        self.gap_s = 0.0
        self._answered_at = math.inf
        self._stop = threading.Event()
        self._threads = [
            # Daemon threads, so that the process still exits if the caller fails before `stop`.
            threading.Thread(target=self._write, args=(nodes[number % len(nodes)], f"{prefix}/{number}"), daemon=True)
            for number in range(_WRITERS)
        ]
        for thread in self._threads:
            thread.start()

    def stop(self) -> dict[str, int]:
        """Stop the writers, and return the last acknowledged number of each key."""
        self._stop.set()
        for thread in self._threads:
            thread.join()
        return self.acknowledged

    def _write(self, node: NodeProcess, key: str) -> None:
        count = 0
        while not self._stop.is_set():
            with contextlib.suppress(Error), node.client(3.0) as client:
                while not self._stop.is_set():
                    count += 1
                    put = {"op": "put", "key": key, "value": str(count)}
                    ask(client, "fdn.kv.txn", {"then": [put], "timeout_s": 2.0})
                    self.acknowledged[key] = count
                    now = time.monotonic()
                    self.gap_s, self._answered_at = max(self.gap_s, now - self._answered_at), now


def ask(client: Client, request: str, payload: Any = None) -> Any:
    """A system request."""
    return client.call(request, payload, channel="coordination")


def rows(node: NodeProcess) -> dict[str, str]:
    """All keys and their values, through a node."""
    found: dict[str, str] = {}
    wanted = {"prefix": True, "start": "", "timeout_s": 20.0}
    with node.client(25.0) as client:
        while page := ask(client, "fdn.kv.get", wanted)["rows"]:
            found |= {row["key"]: row["value"].decode() for row in page}
            wanted["start"] = f"{page[-1]['key']}\0"
    return found


def voters(node: NodeProcess) -> set[str]:
    """Return the names of the live voters, according to the membership view of `node`."""
    standings = {name: member["standing"] for name, member in node.members().items() if member["status"] == "alive"}
    return {name for name, standing in standings.items() if standing and standing.get("role") in ("leader", "voter")}


def three_voters(cluster: ProcessCluster) -> list[NodeProcess]:
    """Start three nodes, and wait until all are voters."""
    nodes = cluster(3, "--expect", "3")
    eventually("three vote", lambda: len(voters(nodes[0])) == 3, 60.0)
    return nodes


def _start(nodes: Sequence[NodeProcess]) -> None:
    """Start the first node, and then all other nodes at once, with the first as their seed."""
    nodes[0].start()
    for node in nodes[1:]:
        node.launch([nodes[0].endpoint])
    for node in nodes[1:]:
        node.wait_ready()
