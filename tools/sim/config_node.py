"""A simulated node under the product's configuration logic: its `ConfigPort`, and a scheduler for its coroutines.

The key-value store is a model, which the Raft scenarios justify: it is linearizable, it serves a node that reaches a
majority, and an answer may be lost after the write. Questions between members cross the simulated network.
"""

import itertools
import types
from collections.abc import Callable, Collection, Coroutine, Generator, Mapping
from typing import Any, Final

import msgspec

from fdn.errors import DeadlineExceeded, NoQuorum
from fdn.services.config.comparison import Samples
from fdn.services.config.layers import local_layers
from fdn.services.config.model import EventualEdit
from fdn.services.config.releases import Releaser
from fdn.services.config.replica import ConfigReplica
from fdn.services.config.reports import ConfigReports
from fdn.services.config.requests import MemberQuestion
from fdn.services.config.rollout import RolloutJudge
from fdn.services.config.settings import ConfigSettings
from fdn.services.config.tree import ConfigTree, SavedTree
from fdn.settings import Settings
from tools.sim.process import Process
from tools.sim.simulation import Simulation

__all__ = ("ConfigNode", "ConfigWorld")

_SETTINGS: Final = Settings()
_GOSSIP_S: Final = 0.5


class ConfigWorld:
    """The store, the disks and the gossip of one run.

    Attributes:
        writes: The time and the rows of each committed transaction.
    """

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.rows: dict[str, dict[str, Any]] = {}
        self.writes: list[tuple[float, dict[str, bytes]]] = []
        self.edits: dict[tuple[str, int], EventualEdit] = {}
        self.disks: dict[str, bytes] = {}
        self.nodes: dict[str, ConfigNode] = {}
        simulation.world.after(0.0, self._gossip)

    def reached_by(self, name: str) -> list[str]:
        """Return the running nodes that have a path to `name` and back."""
        path = self.simulation.network.path
        running = (it.name for it in self.simulation.running())
        return [it for it in running if it == name or (path(name, it) and path(it, name))]

    def has_majority(self, name: str) -> bool:
        """Return whether the store serves this node."""
        return 2 * len(self.reached_by(name)) > len(self.nodes)

    def answer(self, request: str, asked: Mapping[str, Any]) -> dict[str, Any]:
        """Carry out one request at this instant."""
        if request != "fdn.kv.txn":
            rows = [self.rows[asked["key"]]] if asked["key"] in self.rows else []
            changes, revision = (
                [{"key": asked["key"], "now": it} for it in rows if it["modified"] >= asked.get("since", 0)],
                len(self.writes),
            )
            return {"rows": rows, "revision": revision, "changes": changes, "next": revision + 1, "compacted": 0}
        if any(self.rows.get(it["key"], {"modified": 0})["modified"] != it["modified"] for it in asked["when"]):
            return {"succeeded": False}
        puts = {it["key"]: it["value"] for it in asked["then"]}
        self.writes.append((self.simulation.world.now, puts))
        self.rows |= {key: {"value": value, "modified": len(self.writes)} for key, value in puts.items()}
        for node in self.nodes.values():
            node.wake()
        return {"succeeded": True, "revision": len(self.writes)}

    def _gossip(self) -> None:
        for name, node in self.nodes.items():
            records = {it: self.nodes[it].record for it in self.reached_by(name) if it != name}
            if records != node.records:
                node.records = records
                node.wake()
        self.simulation.world.after(_GOSSIP_S, self._gossip)


class ConfigNode:
    """One run of a node, from its start to its end."""

    def __init__(self, shared: ConfigWorld, process: Process) -> None:
        self.process = process
        self.boot = f"{process.name}/{process.life}"
        self.rng = process.rng
        self.record = b""
        self.records: dict[str, bytes] = {}
        self._shared = shared
        self._skew_s = process.rng.uniform(-0.3, 0.3)
        self._ids = itertools.count()
        self._waiting: dict[int, tuple[Callable[[], object], Coroutine[Any, Any, None]]] = {}
        self._answers: dict[tuple[str, int], dict[str, Any]] = {}
        self._is_waking = False
        disk = shared.disks.get(process.name)
        saved = msgspec.json.decode(disk, type=SavedTree) if disk else SavedTree(node=process.name)
        self.tree = ConfigTree(saved, _SETTINGS, self.wall, lambda schema: local_layers(schema, (), {}))
        self.replica = ConfigReplica(self, self.tree, ConfigSettings())
        self.releaser = Releaser(self.replica)
        shared.nodes[process.name] = self

    # -- the program

    def on_start(self) -> None:
        replica = self.replica
        judge = RolloutJudge(replica, self.releaser, ConfigReports(replica, self.releaser))
        for loop in (replica.follow_clock, replica.follow_store, replica.follow_members, replica.keep_saved, judge.run):
            self.step(loop())

    def on_message(self, sender: str, message: Any) -> None:
        is_question, number, body = message

        async def answer() -> None:
            result = await self.replica.answer(msgspec.msgpack.decode(body, type=MemberQuestion))
            self._send(sender, (False, number, msgspec.msgpack.encode(result)))

        if is_question:
            self.step(answer())
        elif number in self._answers:
            self._answers[number][sender] = msgspec.msgpack.decode(body)
            self.wake()

    def on_tick(self) -> None:
        """Timers use `Process.after`."""

    def next_deadline(self) -> None:
        """Timers use `Process.after`."""

    def on_greeting(self, sender: str, greeting: Any) -> None:
        """No node dials."""

    def on_closed(self, peer: str) -> None:
        """The node holds no links."""

    # -- the scheduler

    def step(self, task: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine until it waits."""
        try:
            condition, timeout_s = task.send(None)
        except StopIteration:
            return
        self._waiting[number := next(self._ids)] = condition, task
        if timeout_s is not None:
            self.process.after(timeout_s, self._resume, number)

    def wake(self) -> None:
        """Test the conditions of all waiting coroutines soon."""
        if not self._is_waking:
            self._is_waking = True
            self.process.after(0.0, self._test_conditions)

    def _test_conditions(self) -> None:
        self._is_waking = False
        for number, (condition, _) in list(self._waiting.items()):
            if condition():
                self._resume(number)

    def _resume(self, number: int) -> None:
        if number in self._waiting:
            self.step(self._waiting.pop(number)[1])

    def _send(self, member: str, message: Any) -> None:
        if member == self.process.name:
            self.process.after(0.0, self.on_message, member, message)
        else:
            self.process.send(member, message)

    # -- ConfigPort

    def now(self) -> float:
        return self.process.now

    def wall(self) -> float:
        return 1_700_000_000 + self.process.world.now + self._skew_s

    async def until(self, condition: Callable[[], object], timeout_s: float | None) -> None:
        if not condition():
            await _suspend(condition, timeout_s)

    async def sleep(self, seconds: float) -> None:
        await _suspend(bool, seconds)

    def has_store(self) -> bool:
        return True

    async def kv(self, request: str, payload: dict[str, Any]) -> Any:
        shared = self._shared
        if request == "fdn.kv.watch":
            await self.until(lambda: len(shared.writes) >= payload["since"], payload["wait_s"])
        await self.sleep(self.rng.uniform(0.001, 0.02))
        if not shared.has_majority(self.process.name):
            await self.sleep(0.2)
            raise NoQuorum("no majority")
        answer = shared.answer(request, payload)
        await self.sleep(self.rng.uniform(0.001, 0.02))
        if self.rng.random() < 0.03 or not shared.has_majority(self.process.name):
            raise DeadlineExceeded("the answer was lost", maybe_carried_out=True)
        return answer

    async def ask(
        self, question: Any, members: Collection[str] | None, timeout_s: float
    ) -> tuple[Mapping[str, Any], Mapping[str, str]]:
        names, number = sorted({*(self._shared.nodes if members is None else members)}), (self.boot, next(self._ids))
        living = [name for name in names if name in self.records or name == self.process.name]
        answers = self._answers[number] = {}
        for name in living:
            self._send(name, (True, number, msgspec.msgpack.encode(question)))
        await self.until(lambda: len(answers) == len(living), timeout_s)
        del self._answers[number]
        return answers, {name: "silent" if name in living else "dead" for name in names if name not in answers}

    def gossip(self, record: bytes) -> None:
        self.record = record
        self._shared.edits |= {(it.boot, it.sequence): it for it in self.replica.state.edits}
        self.wake()

    def peers(self) -> Mapping[str, bytes]:
        return self.records

    def trusts(self, member: str) -> bool:
        return True

    def decides(self) -> bool:
        return all(self.process.name < name for name in self.records)

    async def save(self) -> str:
        await self.sleep(self.rng.uniform(0.001, 0.2))
        self._shared.disks[self.process.name] = self.tree.encode()
        return ""

    def samples(self) -> Samples:
        return {}

    def blocked_s(self) -> float:
        return 0.0

    def journal(self, subject: str, text: str, **details: Any) -> None:
        self.process.note("journal", text)


@types.coroutine
def _suspend(condition: Callable[[], object], timeout_s: float | None) -> Generator[Any, None, None]:
    yield condition, timeout_s
