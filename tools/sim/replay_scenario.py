"""`sim replay`: a generated program takes the same path however often it is unloaded or killed.

The real leader and runners work over a table in memory. No step ends by itself: the first run draws one outcome at a
time, and the other runs get the same outcomes. The oracle is that first run, in which the workflow stays loaded.
In that run, each timer of asyncio must fire when it is due. A cancellation must run the `finally` step of the whole
program, and a success must follow the steps that no code awaits.
"""

import asyncio
import bisect
import contextlib
import dataclasses
import gc
import logging
import random
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, Literal, cast
from unittest import mock

import msgspec

import fdn
from fdn.services.log.reply_cache import LogReplyCache
from fdn.services.partitions.tenant import REPLY_CACHE_PREFIX, OutboxEntry
from fdn.services.tasks import messages
from fdn.services.tasks.records import UPDATE, StepRow
from fdn.services.tasks.requests import NewTask, TaskEnd
from fdn.services.tasks.settings import TaskSettings
from fdn.services.tasks.task_leader import TaskLeader
from fdn.services.tasks.value_encoding import pack_arguments
from fdn.services.tasks.worker.task_runner import RunnerHost, TaskRunner
from fdn.services.workflows.workflow_runner import WorkflowRunner
from fdn.testing.clock import VirtualLoop
from tools.sim.faults import Fault
from tools.sim.replay_programs import CONSTRUCTS, TIMERS_S, Interpreter, Tree, generate, with_habits
from tools.sim.report import Figures, Scenario, Violation
from tools.sim.simulation import Simulation

__all__ = ("REPLAY", "Mode", "compare")

Mode = Literal["whole", "unloaded", "killed"]
_Action = tuple[str, str]  # "step" with a stable key, "signal" with a name, "tick", "expire" or "cancel"
_IDLE_S: Final = 1e6  # the cache keeps a workflow while the clock jumps
_SETTINGS: Final = TaskSettings(cache_idle_s=_IDLE_S)
_TICK_S: Final = 2  # ends each wait of `flow` that has a duration
_QUIET_S: Final = 0.26  # while a step runs, a workflow polls its waits four times a second
_ACTIONS_MAX: Final = 100
_KILL_TURNS_MAX: Final = 30
_encode = msgspec.msgpack.encode


class _Table:
    """A partition that commits at once."""

    number = epoch = 0
    refusal = None
    reply_cache = LogReplyCache(REPLY_CACHE_PREFIX, (), 0)

    def __init__(self) -> None:
        self.leader: TaskLeader
        self._rows: dict[str, bytes] = {}
        self._keys: list[str] = []

    def get(self, key: str) -> bytes | None:
        return self._rows.get(key)

    def scan(self, start: str, end: str, limit: int, *, reverse: bool = False) -> list[tuple[str, bytes]]:
        keys = self._keys[bisect.bisect_left(self._keys, start) : bisect.bisect_left(self._keys, end)]
        return [(it, self._rows[it]) for it in keys[:: -1 if reverse else 1][:limit]]

    def write(self, changes: Mapping[str, bytes | None], outbox: Iterable[OutboxEntry] = ()) -> "asyncio.Future[None]":
        for key, value in changes.items():
            if value is not None:
                if key not in self._rows:
                    bisect.insort(self._keys, key)
                self._rows[key] = value
            elif self._rows.pop(key, None) is not None:
                self._keys.remove(key)
        loop = asyncio.get_running_loop()
        for entry in outbox:
            loop.call_soon(self.leader.handle_request, "outbox", entry.request)
        (commit := loop.create_future()).set_result(None)
        return commit


@dataclasses.dataclass
class _Trace:
    """The observations of one run.

    Attributes:
        running: The arguments of the unfinished steps, by key, after each action.
        begun: The arguments of all steps that have begun.
        finished: The arguments of the steps that no cancellation has interrupted.
    """

    actions: list[_Action] = dataclasses.field(default_factory=list)
    running: list[dict[str, str]] = dataclasses.field(default_factory=list)
    begun: set[str] = dataclasses.field(default_factory=set)
    finished: set[str] = dataclasses.field(default_factory=set)
    end: Any = None
    passes: int = 0


class _Run:
    def __init__(self, tree: Tree, mode: Mode, rng: random.Random) -> None:
        self._mode, self._rng = mode, rng
        self.trace = _Trace()
        self._now = 1e9
        self._generation = 0
        self._interpreter: Interpreter
        self._expired: set[int] = set()
        self._has_thread = any(it.kind == "thread" for it in tree.nodes())
        # Only a program inside a `finally` block is cancelled. This is the argument of that block's step.
        self._cleanup = repr(["finally", tree.number]) if tree.kind == "finally" else None
        self._running: dict[str, tuple[str, asyncio.Future[int]]] = {}
        self._awaited: list[str] = []
        self._entries: dict[str, StepRow] = {}
        self._app = app = fdn.App("replay")

        @app.task(name="child")
        async def work(seen: list[Any], task: fdn.TaskContext) -> int:
            key, ending = f"{task.id}/{task.attempt}", asyncio.get_running_loop().create_future()
            self._running[key] = (argument := repr(seen)), ending
            self.trace.begun.add(argument)
            try:
                number: int = await ending
                self.trace.finished.add(argument)
            finally:
                del self._running[key]
                for _ in range(int(key[0], 16)):  # a clean-up, which no replay repeats
                    await asyncio.sleep(0)
            if number % 7 == 6:
                raise ValueError(number)
            return number

        @app.workflow(name="main")
        async def main(flow: fdn.Flow) -> list[Any]:
            self.trace.passes += 1
            self._interpreter = Interpreter(flow, work)
            return await self._interpreter.main(tree)

    async def play(self, script: Sequence[_Action] | None) -> _Trace:
        """Follow a script, or draw one."""
        table = _Table()
        self._leader = table.leader = TaskLeader(
            table, _SETTINGS, lambda: self._now, lambda node: 0, has_stopped=lambda *process: True
        )
        self._leader.on_members(frozenset({"main", "child"}))
        children, self._runner = self._start(TaskRunner, "child"), self._start(WorkflowRunner, "main")
        try:
            await self._send_request(messages.AddTasks("main", [NewTask("one", packed=pack_arguments("main", (), {}))]))
            await self._rest(None)
            for number in range(_ACTIONS_MAX if script is None else len(script)):
                if (action := self._draw() if script is None else script[number]) is None:
                    break
                self.trace.actions.append(action)
                await self._act(action, number)
                await self._rest(action)
                if script is None and await self._end():
                    break
            self.trace.end = await self._end()
        finally:
            await self._runner.close()
            await children.close()
            self._leader.close()
        return self.trace

    def judge(self) -> Iterator[str]:
        """Yield what is wrong with the first run, which no other run can show."""
        states = [state for state, _ in self.trace.end]
        is_cancelled = ("cancel", "") in self.trace.actions
        if self._timers() & self._expired:
            yield f"late: the timers {self._timers() & self._expired} have not fired"
        if states != ["succeeded"] and not (is_cancelled and states == ["cancelled"]):
            yield f"stuck: {self.trace.end}"
        owed = {self._cleanup} if is_cancelled else {*self._interpreter.unawaited}
        if skipped := owed - self.trace.finished:
            yield f"skipped: the steps {skipped} have not finished"
        if self.trace.passes != 1 and not (is_cancelled or self._expired):
            yield "interrupted: the first run was replayed"

    def _timers(self) -> set[int]:
        """Return the numbers of the constructs whose timer has not fired."""
        return {number for number, task in self._interpreter.timers.items() if not task.cancelling()}

    def _start(self, kind: type[TaskRunner], name: str) -> TaskRunner:
        self._generation += 1
        generation = self._generation
        host = RunnerHost(name, name, lambda: generation, 0.0, _SETTINGS, self._send, random.Random(0))
        runner = kind(self._app.tasks[name], host)
        runner.start()
        return runner

    async def _send(self, message: messages.ToTaskLeader, timeout_s: float = 0.0) -> bytes:
        answer: bytes = await asyncio.shield(self._leader.handle_request(message.name, _encode(message)))
        if isinstance(message, messages.RecordSteps):
            self._awaited = message.awaited or self._awaited
            rows = msgspec.msgpack.decode(answer, type=list[StepRow] | None) or []
            self._entries |= {it.key: it for it in rows}
            if self._mode == "unloaded" and any(it.state != "waiting" for it in rows):
                return _encode(None)  # the outcome is stored, and the grant is revoked
        return answer

    async def _send_request(self, message: messages.ToTaskLeader) -> bytes:
        return await self._leader.handle_request("user", _encode(message))

    async def _end(self) -> Any:
        ends = msgspec.msgpack.decode(
            await self._send_request(messages.AwaitEnds("main", ["one"], 0.0)), type=list[TaskEnd]
        )
        return [(it.state, msgspec.msgpack.decode(it.packed) if it.packed else it.error) for it in ends]

    def _draw(self) -> _Action | None:
        actions = [("step", key) for key in sorted(self._running)]
        for entry in (self._entries[key] for key in self._awaited):
            if entry.state == "waiting":
                actions += [("signal", entry.name)] * (entry.kind == "signal" and entry.name != "never")
                actions += [("tick", "")] * (0 < entry.due_at <= self._now + _TICK_S)
        if self._timers() & self._expired:
            return None
        # No rule orders a timer of asyncio and a wait of `flow` that end at one moment.
        actions += [("expire", "")] * (bool(self._timers()) and ("tick", "") not in actions)
        may_cancel = self._cleanup and self._cleanup not in self.trace.begun
        if may_cancel and ("cancel", "") not in self.trace.actions and self._rng.random() < 0.2:
            return "cancel", ""
        return self._rng.choice(actions) if actions else None

    async def _act(self, action: _Action, number: int) -> None:
        kind, what = action
        if kind == "tick":
            self._now += _TICK_S
            self._leader.on_clock()
        elif kind == "expire":
            self._expired |= self._timers()
            self._now += max(TIMERS_S)
            cast("VirtualLoop", asyncio.get_running_loop()).advance_clock(max(TIMERS_S))
            self._leader.on_clock()
        elif kind == "cancel":
            await self._send_request(messages.SteerTasks("main", "cancel", ["one"]))
        elif kind == "signal":
            packed = _encode([str(number), number] if what.startswith(UPDATE) else number)
            with contextlib.suppress(fdn.Conflict):
                await self._send_request(messages.DeliverSignal("main", "one", what, str(number), packed))
        elif what in self._running:
            self._running[what][1].set_result(number)

    async def _rest(self, action: _Action | None) -> None:
        """Let the workflow take an outcome, perhaps through a kill, and note the steps that then run."""
        if self._mode == "killed" and self._rng.random() < 0.5:
            for _ in range(self._rng.randrange(_KILL_TURNS_MAX)):
                await asyncio.sleep(0)
            self._leader.on_members(frozenset({"child"}))
            await self._runner.close()
            self._leader.on_members(frozenset({"main", "child"}))
            self._runner = self._start(WorkflowRunner, "main")
        await asyncio.sleep(_QUIET_S)
        if self._mode == "killed" and action is not None and action[1] in self._running:  # its result was not stored
            await self._act(action, len(self.trace.actions) - 1)
            await asyncio.sleep(_QUIET_S)
        # No history orders a stray task's thread against the end of a cancelled function, which refuses later steps.
        is_over = self._has_thread and ("cancel", "") in self.trace.actions and self._cleanup in self.trace.finished
        self.trace.running.append({} if is_over else {key: it for key, (it, _) in self._running.items()})


async def compare(tree: Tree, rng: random.Random) -> dict[str, int]:
    """Run a program in all three modes, and return what was counted.

    Raises:
        Violation: The first run is wrong, or two runs differ.
    """
    with mock.patch("fdn.services.workflows.workflow_cache._IDLE_S", _IDLE_S):
        first = await (run := _Run(tree, "whole", rng)).play(None)
    if fault := next(run.judge(), None):
        raise Violation(f"{fault}\n{tree}\nafter {first.actions}")
    passes = first.passes
    for mode in ("unloaded", "killed"):
        other = await _Run(tree, mode, rng).play(first.actions)
        passes += other.passes
        for number, (expected, found) in enumerate(zip(first.running, other.running, strict=True)):
            if found != expected:
                raise Violation(f"differed: {mode}, after {first.actions[:number]}\n{tree}\n{expected}\n{found}")
        if other.end != first.end:
            raise Violation(f"differed: {mode}, at the end\n{tree}\n{first.end}\n{other.end}")
    kinds = [kind for kind, _ in first.actions]
    return {
        "outcomes": len(kinds),
        "replays": passes - 3,
        "expiries": kinds.count("expire"),
        "cancels": kinds.count("cancel"),
    }


def _plan(simulation: Simulation, nodes: int) -> tuple[Fault, ...]:
    return ()  # a run draws its own kills


def _play(simulation: Simulation, nodes: int, faults: Sequence[Fault]) -> Figures:
    rng, disabled = simulation.world.rng("program"), logging.root.manager.disable
    tree = generate(rng, rng.randint(3, 7) if rng.random() < 0.95 else 16)
    if simulation.world.seed % 4 != 1:  # habits add steps, which hide some faults between bare waits
        tree = with_habits(simulation.world.rng("habits"), tree)
    kinds = [it.kind for it in tree.nodes()]
    logging.disable(logging.CRITICAL)  # failed steps and abandoned tasks are expected
    hook = sys.unraisablehook
    if is_noisy := {"bare_except", "generator"} <= {*kinds}:  # only the collector closes a generator's abandoned loop
        sys.unraisablehook = lambda _: None
    try:
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            figures = runner.run(compare(tree, rng))
    finally:
        if is_noisy:
            gc.collect()
        sys.unraisablehook = hook
        logging.disable(disabled)
    simulation.world.note("program", str(tree), figures)
    simulation.world.event_count += figures["outcomes"]
    return figures | {kind: kinds.count(kind) for kind in CONSTRUCTS}


REPLAY: Final = Scenario(
    name="replay",
    summary="generated asyncio programs take the same path after each unloading and each kill",
    nodes=1,
    plan=_plan,
    play=_play,
    counted={kind: kind for kind in ("differed", "late", "skipped", "stuck", "interrupted")},
    summed=("outcomes", "replays"),
)
