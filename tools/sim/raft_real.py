"""`sim raft-real`: checks the key-value store of real nodes for linearizability, under kills, pauses and partitions.

This is not a simulation. Each client runs one operation at a time, through any node: a put, a get, a compare-and-set,
or a transaction over two keys. It records each request and reply; without a reply the outcome is unknown. The keys
change every few seconds, which keeps the checker's search short.
"""

import asyncio
import dataclasses
import random
import statistics
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from fdn import Client
from fdn.errors import Error
from fdn.testing import NodeProcess, ProcessCluster, eventually
from tools.runs import SOME, RunParser, Target, Targets, equal, report, say
from tools.sim.history import History, Operation, Outcome, write_gap_s
from tools.sim.linearizability import Verdict, check
from tools.sim.transaction_model import Transactions

__all__ = ("play", "verdict")

_KEY_LASTS_S: Final = 2.0
_KEYS: Final = 4  # at a time
_PAIR: Final = "ab"  # the two keys of a transaction
_TIMEOUT_S: Final = 2.0
_BACKOFF_S: Final = 0.02  # a client's backoff after an error
_READY_S: Final = 120.0
_KINDS: Final = ("kill", "pause", "cut")


class _Clock:
    """The real clock that leases use."""

    @property
    def now(self) -> float:
        return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class Clients:
    """Concurrent clients of all nodes, which run on an event loop in their own thread until `stop`.

    Args:
        endpoints: Returns the endpoints to dial.
        count: The number of clients.
        seed: The seed of their random choices.
    """

    def __init__(self, endpoints: Callable[[], Sequence[str]], count: int, seed: int) -> None:
        self.history = History(_Clock())
        self._endpoints = endpoints
        self._seen: dict[tuple[int, str], dict[str, Any]] = {}  # the last values read, by client and pair
        self._stopping = False
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run(count, seed)), name="clients")
        self._thread.start()

    def stop(self) -> list[Operation]:
        """Let each client finish its operation, and return the operations of all clients."""
        self._stopping = True
        self._thread.join()
        return self.history.operations

    def judge(self) -> Verdict:
        """Check the recorded history for linearizability."""
        return _check(self.history.operations)

    async def _run(self, count: int, seed: int) -> None:
        await asyncio.gather(*(self._use(number, random.Random(f"{seed}/{number}")) for number in range(count)))

    async def _use(self, number: int, rng: random.Random) -> None:
        while not self._stopping:
            client = Client(rng.choice(self._endpoints()), cluster="test", timeout=_TIMEOUT_S, reconnect=False)
            try:
                async with client:
                    while await self._operate(client, number, rng) and not self._stopping:
                        pass
            except Error:
                await asyncio.sleep(_BACKOFF_S)  # this node does not answer; another may

    async def _operate(self, client: Client, number: int, rng: random.Random) -> bool:
        """Run one random operation. Return whether it got a reply."""
        key = f"{int(time.monotonic() / _KEY_LASTS_S)}/{rng.randrange(_KEYS)}"
        op = rng.choice(("get", "put", "cas", "txn"))
        if op == "txn":
            return await self._transact(client, number, f"{key}/{_PAIR}", rng)
        value = f"{number}-{len(self.history.operations)}"
        if op == "cas":  # a cas that expects the current value succeeds, unless another client was faster
            row = await self._read(client, number, key)
            if row is _UNANSWERED:
                return False
            return await self._write(client, number, "cas", key, [row, value])
        if op == "put":
            return await self._write(client, number, "put", key, value)
        return await self._read(client, number, key) is not _UNANSWERED

    async def _read(self, client: Client, number: int, key: str) -> Any:
        operation = self.history.invoke(number, "get", key)
        answer = await self._request(client, operation, "fdn.kv.get", {"key": key, "timeout_s": _TIMEOUT_S})
        if answer is None:
            return _UNANSWERED
        value = answer["rows"][0]["value"].decode() if answer["rows"] else None
        self.history.ok(operation, value)
        return value

    async def _write(self, client: Client, number: int, op: str, key: str, input: Any) -> bool:
        operation = self.history.invoke(number, op, key, input)
        when, value = [], input
        if op == "cas":
            expected, value = input
            when = [_condition(key, expected)]
        wanted = {"when": when, "then": [{"op": "put", "key": key, "value": value}], "timeout_s": _TIMEOUT_S}
        answer = await self._request(client, operation, "fdn.kv.txn", wanted)
        if answer is None:
            return False
        self.history.ok(operation, answer["succeeded"] if op == "cas" else None)
        return True

    async def _transact(self, client: Client, number: int, key: str, rng: random.Random) -> bool:
        """Run a transaction: put up to two keys if some keys still have their last seen values, and read both."""
        seen = self._seen.get((number, key), dict.fromkeys(_PAIR))
        expected = {name: seen[name] for name in _PAIR if rng.random() < 0.5}
        puts = {name: f"{number}-{len(self.history.operations)}" for name in rng.sample(_PAIR, rng.randint(0, 2))}
        operation = self.history.invoke(number, "txn", key, [expected, puts])
        reads = [{"op": "get", "key": f"{key}/{name}"} for name in _PAIR]
        wanted = {
            "when": [_condition(f"{key}/{name}", value) for name, value in expected.items()],
            "then": [{"op": "put", "key": f"{key}/{name}", "value": value} for name, value in puts.items()] + reads,
            "otherwise": reads,
            "timeout_s": _TIMEOUT_S,
        }
        answer = await self._request(client, operation, "fdn.kv.txn", wanted)
        if answer is None:
            return False
        rows = answer["rows"][-len(_PAIR) :]
        now = {name: found[0]["value"].decode() if found else None for name, found in zip(_PAIR, rows, strict=True)}
        self._seen[number, key] = now
        self.history.ok(operation, [answer["succeeded"], now])
        return True

    async def _request(self, client: Client, operation: Operation, request: str, wanted: Any) -> Any:
        """Send the request, and return its reply, or None after any error."""
        try:
            return await client.call(request, wanted, channel="coordination")
        except Error as error:
            if error.facts.get("maybe_carried_out") is False or operation.op == "get":
                self.history.fail(operation)  # it had no effect
            return None


def _condition(key: str, value: str | None) -> dict[str, Any]:
    return {"key": key, "version": 0} if value is None else {"key": key, "value": value}


_UNANSWERED: Final = object()


class Nemesis:
    """Injects one fault at a time into a minority of the nodes, so that a majority always remains.

    The next fault begins only when all nodes vote again.

    Args:
        kinds: `kill` is SIGKILL, `pause` is SIGSTOP, and `cut` is a network partition.
        seed: Decides each fault's victim, start and duration.
    """

    def __init__(self, cluster: ProcessCluster, kinds: Sequence[str], seed: int) -> None:
        self._cluster = cluster
        self._kinds = kinds
        self._rng = random.Random(seed)
        self.counts = dict.fromkeys(kinds, 0)

    def rage(self, seconds: float, tell: Callable[[str], object]) -> None:
        """Inject faults for this many seconds. All faults are healed on return."""
        nodes, began_at = self._cluster.nodes, time.monotonic()
        ends_at = began_at + seconds
        while time.monotonic() < ends_at:
            kind = self._rng.choice(self._kinds)
            victims = self._rng.sample(nodes, self._rng.randint(1, (len(nodes) - 1) // 2))
            tell(f"{time.monotonic() - began_at:6.1f} s  {kind} {', '.join(node.name for node in victims)}")
            self.counts[kind] += 1
            getattr(self, f"_{kind}")(victims, self._rng.uniform(0.3, 3.0))
            eventually("all vote again", lambda: all(_voters(node) == len(nodes) for node in nodes), _READY_S)
            time.sleep(min(self._rng.uniform(0.5, 3.0), max(ends_at - time.monotonic(), 0.0)))

    def _kill(self, victims: Sequence[NodeProcess], lasts_s: float) -> None:
        for node in victims:
            node.kill()
        time.sleep(lasts_s)
        for node in victims:
            _start(node)

    def _pause(self, victims: Sequence[NodeProcess], lasts_s: float) -> None:
        for node in victims:
            node.pause()
        time.sleep(lasts_s)
        for node in victims:
            node.resume()

    def _cut(self, victims: Sequence[NodeProcess], lasts_s: float) -> None:
        self._cluster.cut(victims)
        time.sleep(lasts_s)
        self._cluster.heal()


def _start(node: NodeProcess) -> None:
    try:
        node.start()
    except AssertionError:
        if not node.runs:
            raise
        node.wait_ready()  # a start can be slow on a busy machine


verdict: Final = Targets(
    {
        "linearizable": equal(True),
        "ok": SOME,
        "availability": SOME,
        "faults": Target("a fault", lambda counts: any(counts.values())),
    }
)


def play(arguments: Sequence[str], make_clients: type[Clients] = Clients) -> int:
    """Play, and return 1 if the history is not linearizable, or shows no answered write or no fault."""
    parser = RunParser("sim raft-real", __doc__)
    parser.option("--minutes", 1.0, "of faults")
    parser.names("--nemesis", _KINDS, "the faults (all)", _KINDS)
    parser.add_argument("--history", type=Path, metavar="FILE", help="write it there, as JSON lines")
    parser.option("--nodes", 5, "number of processes")
    parser.option("--clients", 8, "number of concurrent clients")
    parser.option("--seed", 0, "of the faults")
    options = parser.parse_args(arguments)
    with ProcessCluster(faults=True, seed=options.seed) as cluster:
        nodes = cluster(options.nodes, "--expect", str(options.nodes))
        eventually(f"{options.nodes} vote", lambda: _voters(nodes[0]) == options.nodes, _READY_S)
        clients = make_clients(lambda: [node.endpoint for node in nodes if node.ready], options.clients, options.seed)
        nemesis = Nemesis(cluster, options.nemesis, options.seed)
        began = time.monotonic()
        try:
            nemesis.rage(60.0 * options.minutes, _tell)
            time.sleep(_TIMEOUT_S)
        finally:
            operations = clients.stop()
        seconds = time.monotonic() - began
        if options.history is not None:
            options.history.write_text("".join(f"{line}\n" for line in clients.history.json_lines()), encoding="utf-8")
        order = clients.judge()
    if not order.linearizable:
        say(str(order))
    result = _summary(operations, order, seconds) | {"nodes": options.nodes, "faults": nemesis.counts}
    return report(options.json, result, verdict(result))


def _check(operations: Sequence[Operation]) -> Verdict:
    """Check single keys and transactions separately, and return the worse verdict."""
    singles = check(it for it in operations if it.op != "txn")
    pairs = check((it for it in operations if it.op == "txn"), Transactions(_PAIR))
    worse = pairs if singles.linearizable else singles
    return dataclasses.replace(worse, steps=singles.steps + pairs.steps)


def _summary(operations: Sequence[Operation], verdict: Verdict, seconds: float) -> dict[str, Any]:
    """Return the figures of the run, all measured under faults."""
    done = [it for it in operations if it.outcome is Outcome.OK and it.return_ns]
    took_ms = [((it.return_ns or 0) - it.invoke_ns) / 1e6 for it in done]
    served = {(it.return_ns or 0) // 1_000_000_000 for it in done if it.op != "get"}
    return {
        "linearizable": verdict.linearizable,
        "seconds": round(seconds, 1),
        "operations": len(operations),
        **{outcome.value: sum(it.outcome is outcome for it in operations) for outcome in Outcome},
        "ok_per_s": round(len(done) / seconds, 1),
        "p50_ms": round(statistics.median(took_ms), 2) if took_ms else None,
        "p99_ms": round(statistics.quantiles(took_ms, n=100)[98], 2) if len(took_ms) > 1 else None,
        "availability": round(min(len(served) / seconds, 1.0), 4),  # share of the seconds in which a write was answered
        "write_gap_s": round(write_gap_s(operations), 3),
    }


def _voters(node: NodeProcess) -> int:
    standings = [member["standing"] for member in node.members().values() if member["status"] == "alive"]
    return sum(bool(it) and it.get("role") in ("leader", "voter") for it in standings)


def _tell(text: str) -> None:
    say(f"nemesis: {text}")
