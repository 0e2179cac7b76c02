"""Compares the bridge with plain ZeroMQ, and kills processes under its typed sockets.

In `comparisons`, each seed runs the programs of one pattern twice: connected directly, and through two bridges.
A seed draws the order of starts, restarts, slow readers, several replies, heartbeats, and a node's or bridge's death.
`worse_than_direct` counts the seeds with a lost, wrong or reordered message, or a stall.
`lost`, `wrong_answers` and `hung` include them. `miscounted` counts the sockets whose counters do not add up.

In `nodes`, programs without retries talk through tunnels, while the node of each bridge drains, dies and freezes.
`broken_by_nodes` counts the connections that ended, stalled, or lost, repeated or reordered a message.

In `kills`, a program in C and a program in Java use every kind of socket, each through a bridge with a narrow key.
Each node, each program and a bridge are killed. After each kill, every socket must work again.
`lost` counts the acknowledged keys, registers, tasks and events that are missing at the end. It also counts the tasks
of a PUSH and the durable events of a PUB that went missing while only nodes died,
and the acknowledged events that the REP of a durable group has never got, whichever process died.
`wrong_answers` counts wrong, foreign and doubled messages. `two_holders` counts overlapping holders of the lock.
`hung` counts the requests that a living bridge did not answer within 20 s, and the sockets that did not recover.
"""

import collections
import contextlib
import itertools
import subprocess
import time
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any, Final

from fdn.errors import Error
from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port
from fdn.soak.keyed_cluster import KeyedCluster
from fdn.sync import Client
from fdn.testing.node_process import first_line
from tools.benches.against import unpacked
from tools.runs import NONE, SOME, RunParser, Targets, at_least, report, say
from tools.soaks.bridge.node_faults import FAULTS, disturb_nodes
from tools.soaks.bridge.oracle import compare
from tools.soaks.bridge.records import ROWS, Exchange, hung, two_holders, wrong_answers
from tools.testing import components

__all__ = ("run", "verdict")

_HERE: Final = Path(__file__).parent
_NODES: Final = ("n1", "n2", "n3")
_RULES: Final = {
    "call": "echo route fdn.task.job",
    "serve": "echo route fdn.task.job",
    "publish": "news.> stored.>",
    "subscribe": "news.> stored.>",
    "read": "soak/> fdn.quorum/soak/>",
    "write": "soak/> fdn.quorum/soak/>",
    "hold": "lock/soak barrier/soak",
}
_STALL_S: Final = 60.0
_SUCCESSES: Final = 6  # of each socket between two kills

_TARGETS: Final = {
    "comparisons": {
        "comparisons.*.arrived": SOME,
        **dict.fromkeys(("lost", "wrong_answers", "hung", "worse_than_direct", "miscounted"), NONE),
    },
    "nodes": {"node_faults.*.arrived": SOME, "broken_by_nodes": NONE},
    "kills": {
        "acknowledged.*": SOME,
        "successes.*.*": at_least(_SUCCESSES),
        **{f"kills.{it}": SOME for it in ("node", "program", "bridge")},
        **dict.fromkeys(("lost", "wrong_answers", "two_holders", "hung"), NONE),
    },
}

verdict: Final = Targets(_TARGETS["comparisons"] | _TARGETS["nodes"] | _TARGETS["kills"])


class _Side:
    """The program of one language, and its bridge."""

    def __init__(self, language: str, command: Sequence[str], cluster: KeyedCluster) -> None:
        self.language = language
        self.bridge_kills: list[tuple[int, int]] = []
        self._command = command
        self._cluster = cluster
        self._lives = itertools.count()
        self._log = cluster.folder / f"{language}.records"
        self._read_bytes = 0
        self._records: list[Exchange] = []
        self._sockets: list[str] = []
        with (cluster.folder / f"{language}.conf").open("w") as file:
            for row, (kind, options, script) in ROWS.items():
                address = f"tcp://127.0.0.1:{free_port()}"
                side = "connect" if kind == "router" else "bind"
                print(kind, f"{side}={address}", options.replace("LANGUAGE", language), file=file)
                self._sockets += row, kind, address, script
        self._start_bridge()
        self._start_program()

    def close(self) -> None:
        self._program.close()

    def kill_program(self) -> None:
        """Kill the program, if possible while it holds the lock."""
        since = time.monotonic_ns()
        _wait(lambda: not any(it.end > since and it.is_good and "acquire" in it.verb for it in self.records()), 0.05)
        self.close()
        self._start_program()

    def kill_bridge(self) -> None:
        begin = time.monotonic_ns()
        self._bridge.kill()
        self._bridge.wait()
        self._start_bridge()
        self.bridge_kills.append((begin, time.monotonic_ns()))

    def records(self) -> list[Exchange]:
        with self._log.open("rb") as file:
            file.seek(self._read_bytes)
            for line in file.read().split(b"\n")[:-1]:
                self._read_bytes += len(line) + 1
                row, tag, begin, end, sent, received = line.decode(errors="replace").split("\t")
                self._records.append(Exchange(self.language, row, tag, int(begin), int(end), sent, received))
        return self._records

    def _start_bridge(self) -> None:
        cluster = self._cluster
        seeds = sorted((node.endpoint for node in cluster.nodes), reverse=self.language == "java")
        log = cluster.folder / f"{self.language}.bridge.log"
        self._bridge = cluster.spawn(
            *("bridge", "--json", "--file", f"{self.language}.conf"),
            *("--key-file", "keys/bridge.key", "--join", ",".join(seeds)),
            errors=log,
            environment={"FDN_CLUSTER": cluster.name},
        )
        if not first_line(self._bridge):
            raise SystemExit(f"the bridge did not start:\n{log.read_text()}")

    def _start_program(self) -> None:
        name = f"{self.language}-{next(self._lives)}"
        self._program = launch([*self._command, name, *self._sockets], log=self._log, stderr=None)


def run(arguments: Sequence[str]) -> int:
    """Run the soak and print its figures. Returns 1 if a guarantee was broken."""
    parser = RunParser("soak bridge", __doc__)
    parser.option("--minutes", 0.5, "after which no further round of kills begins; a round takes about a minute")
    parser.option("--seeds", 21, "to compare; this many take each pattern in each mode", least=1)
    parser.option("--first", 0, "seed", least=0)
    parser.add_argument("--seed", type=int, help="compare only this seed")
    parser.names("--parts", _TARGETS, "what to run", tuple(_TARGETS))
    parser.names("--faults", FAULTS, "of the part nodes", FAULTS)
    parser.add_argument("--against", metavar="COMMIT", help="run only the part nodes, with the product of this commit")
    parser.new_folder()
    options = parser.parse_args(arguments)
    parts = options.parts if options.seed is None else ("comparisons",)
    parts = ("nodes",) if options.against else parts
    root = _HERE.parents[2]
    if "kills" in parts and (missing := components.missing_c(root) or components.missing_script("java", root)):
        parser.error(missing)
    result = _kill(options.folder, options.minutes) if "kills" in parts else {}
    if "comparisons" in parts:
        seeds = range(options.first, options.first + options.seeds) if options.seed is None else [options.seed]
        rows = compare(seeds, options.folder and options.folder / "comparisons")
        for name, column in (("lost", "lost"), ("wrong_answers", "wrong"), ("hung", "hung"), ("miscounted",) * 2):
            result[name] = result.get(name, 0) + sum(row[column] for row in rows)
        result["worse_than_direct"] = sum(any(it[key] for key in ("lost", "wrong", "reordered", "hung")) for it in rows)
        result["comparisons"] = rows
    if "nodes" in parts:
        with unpacked(root, options.against) if options.against else contextlib.nullcontext(root) as tree:
            rows = disturb_nodes(options.faults, tree, options.folder and options.folder / "nodes")
        result |= {"broken_by_nodes": sum(row["broken"] for row in rows), "node_faults": rows}
    targets = Targets({path: target for part in parts for path, target in _TARGETS[part].items()})
    return report(options.json, result, targets(result))


def _kill(folder: Path | None, minutes: float) -> dict[str, Any]:
    cluster = KeyedCluster(folder)
    with cluster, contextlib.ExitStack() as stack:
        commands = _build(cluster.folder)
        _start(cluster)
        sides = [stack.enter_context(contextlib.closing(_Side(*it, cluster))) for it in commands.items()]
        kills, stalled, lost = _cause(cluster, sides, minutes * 60)
        lost += _unconsumed(sides)
        records = _records(sides)
        with cluster[0].client() as client:
            acknowledged, missing_work = _verify(client, records)
    failures: dict[str, Sequence[object]] = {
        "lost": [*lost, *missing_work],
        "wrong_answers": wrong_answers(records),
        "hung": [*stalled, *hung(records, {it.language: it.bridge_kills for it in sides})],
    }
    for name, cases in failures.items():
        for case in cases[:10]:
            say(f"{name}: {case}")
    successes = _successes(records, 0)
    return {
        "kills": kills,
        "acknowledged": acknowledged,
        "successes": {row: {it: successes[row, it] for it in commands} for row in ROWS},
        "errors": collections.Counter(it.received.split()[1] for it in records if it.received and not it.is_good),
        "two_holders": two_holders(records),
        **{name: len(cases) for name, cases in failures.items()},
    }


def _build(folder: Path) -> dict[str, list[str]]:
    quick = "-XX:TieredStopAtLevel=1"
    subprocess.run(["cc", "-Wall", "-pthread", _HERE / "program.c", "-lzmq", "-o", folder / "program"], check=True)
    subprocess.run(["javac", f"-J{quick}", "-cp", components.JEROMQ, "-d", folder, _HERE / "Program.java"], check=True)
    return {"c": [f"{folder}/program"], "java": ["java", quick, "-cp", f"{folder}:{components.JEROMQ}", "Program"]}


def _start(cluster: KeyedCluster) -> None:
    cluster.issue_keys(_NODES)
    cluster.issue_key("bridge", "--client")
    with (cluster.folder / "keys/authorized").open("a") as file:
        file.writelines(f"allow bridge {act} {it}\n" for act, patterns in _RULES.items() for it in patterns.split())
    # A restarted node finds its former ports free.
    cluster.start(3, "--expect", "3", "--bind", f"tcp://127.0.0.1:{free_port(12)}+", names=_NODES)
    with cluster[0].client() as client:
        client.streams.create("stored", ["stored.>"])


def _cause(
    cluster: KeyedCluster, sides: Sequence[_Side], seconds: float
) -> tuple[dict[str, int], Collection[object], list[str]]:
    """Run rounds of kills. Return their counts, the sockets that did not recover, and the lost one-way messages."""
    kills = collections.Counter[str]()
    lost: list[str] = []
    stalled = _stalled(sides)
    ends_at = time.monotonic() + seconds
    while not stalled and (not kills or time.monotonic() < ends_at):
        since = time.monotonic_ns()
        for node in cluster.nodes:
            say(f"kill node {node.name}")
            node.kill()
            kills["node"] += 1
            stalled = stalled or _stalled(sides)
            node.start()
            cluster.settle()
        lost += _unarrived(sides, since)
        victim = sides[kills["bridge"] % len(sides)]
        for kind, side in (*(("program", it) for it in sides), ("bridge", victim)):
            say(f"kill the {kind} of {side.language}")
            getattr(side, f"kill_{kind}")()
            kills[kind] += 1
            stalled = stalled or _stalled(sides)
    return kills, stalled, lost


def _wait(missing: Callable[[], Any], pause_s: float = 0.5) -> Any:
    """Wait until nothing is missing. After a stall, return what is still missing."""
    ends_at = time.monotonic() + _STALL_S
    while (found := missing()) and time.monotonic() < ends_at:
        time.sleep(pause_s)
    return found


def _records(sides: Sequence[_Side]) -> list[Exchange]:
    return [it for side in sides for it in side.records()]


def _successes(records: Sequence[Exchange], since: int) -> collections.Counter[tuple[str, str]]:
    """Count by row and language. The message of a PUB or PUSH succeeds when a program receives it."""
    arrived = {it.received for it in records}
    return collections.Counter(
        (it.row, it.language)
        for it in records
        if it.begin > since and (it.tag in arrived if ROWS[it.row][0] in ("pub", "push") else it.is_good)
    )


def _stalled(sides: Sequence[_Side]) -> list[tuple[str, str]]:
    since = time.monotonic_ns()

    def idle() -> list[tuple[str, str]]:
        counts = _successes(_records(sides), since)
        return [(row, it.language) for row in ROWS for it in sides if counts[row, it.language] < _SUCCESSES]

    return [*_wait(idle)]


def _unarrived(sides: Sequence[_Side], since: int) -> list[str]:
    sent = {it.tag for it in _records(sides) if it.row in ("store", "submit") and it.begin > since}
    return sorted(_wait(lambda: sent - {it.received for it in _records(sides)}))


def _unconsumed(sides: Sequence[_Side]) -> list[str]:
    """Return the acknowledged events that have not reached the durable group of each language."""
    stored = [it.tag for it in _records(sides) if it.verb == "fdn.stream.publish" and it.is_good]
    wanted = {f"{side.language} {tag}" for side in sides for tag in stored}
    return sorted(
        _wait(lambda: wanted - {f"{it.language} {it.received}" for it in _records(sides) if it.row == "consume"})
    )


def _verify(client: Client, records: Sequence[Exchange]) -> tuple[dict[str, int], list[Exchange]]:
    """Read the acknowledged work back, without a bridge. Return its counts, and the missing work."""
    stored = {event.payload for event in client.replay("stored.asked")}
    registers = client.quorum("soak", _NODES)
    ends_at = time.monotonic() + _STALL_S

    def has_result(it: Exchange) -> bool:
        with contextlib.suppress(Error):
            task = client.tasks.run("job", it.received.split()[1])
            return bool(task.result(timeout=max(ends_at - time.monotonic(), 1)) == f"{it.tag}!".encode())
        return False

    checks: dict[str, Callable[[Exchange], object]] = {
        "fdn.kv.put": lambda it: (row := client.kv.get(f"soak/{it.tag}")) and row.value == it.tag.encode(),
        "fdn.quorum.put": lambda it: (row := registers.read(it.tag)) and row.value == it.tag.encode(),
        "fdn.task.submit": has_result,
        "fdn.stream.publish": lambda it: it.tag.encode() in stored,
    }
    acknowledged = [it for it in records if it.verb in checks and it.is_good]
    counts = {verb.split(".")[1]: sum(it.verb == verb for it in acknowledged) for verb in checks}
    return counts, [it for it in acknowledged if not checks[it.verb](it)]
