"""`sim signatures`: stored values keep their meaning while releases edit signatures and state classes.

A seed draws a function's parameters and a class's fields. Each has a *meaning*: a number that survives a renaming, and
that is also its stored value. A release inserts, removes, renames and swaps them while work waits, and some seeds roll
it back. The functions report their values by meaning. The oracle has three rules:

- Work that runs gets exactly its stored meanings, or warns that it has assumed a renaming. Other work does not warn.
- Work runs if each stored name still exists, or was renamed in place. Other work that does not run says so.
- A stored record that reads a default in place of a value raises a problem, and an unchanged class raises none.

An actor's caller with the former class counts as work too. No program can tell a replaced parameter from a renamed one.
The scenario uses only public names of fdn, so it also runs against a release.
"""

import asyncio
import dataclasses
import itertools
import logging
import random
from collections.abc import Iterator, Sequence
from typing import Any, Final

import msgspec

import fdn
from fdn.testing import Cluster
from fdn.testing.clock import VirtualLoop
from tools.sim.faults import Fault
from tools.sim.report import Figures, Scenario, Violation
from tools.sim.simulation import Simulation

__all__ = ("SIGNATURES",)

_Names = dict[str, int]  # the meanings by name, in the order of their declaration
_WAIT_S: Final = 600
_AUDIT_S: Final = 100  # the wait of a stored record, which the next release reads
_TASKS: Final = ("task", "by-name", "retried")
_WORKFLOWS: Final = ("workflow", "restarted", "step")
# The words by which a warning names the function of each kind of work. A step's arguments change in a retry.
_PLACES: Final = {
    "workflow": "task order",
    "restarted": "task order",
    "step": "a retry of step pay",
    "alarm": "actor reminder.remind",
    "call": "actor reminder.tell",
}
_RECORDS: Final = (
    "parameter state of task keep",
    "parameter state of task hold",
    "the result of step quote of workflow hold",
    "signal state of workflow hold",
    "parameter state of actor account.audit",
)
_SOURCE: Final = """
app = fdn.App("shop")

@app.task(retries=1)
async def pay(work: str, {parameters}, *, task: fdn.TaskContext) -> None:
    if work.startswith(("retried", "step")) and task.attempt == 1:
        raise fdn.RetryAfter({wait_s}, args=(work, *stored[work].values()))
    seen[work] = {values}

@app.workflow
async def order(work: str, {parameters}, *, is_restarted: bool = False, flow: fdn.Flow) -> None:
    if work.startswith("step"):
        return await flow.step(pay, work, retries=1)
    if work.startswith("restarted") and not is_restarted:
        await flow.restart(work, *stored[work].values(), is_restarted=True)
    await flow.sleep({wait_s})
    seen[work] = {values}

@app.task
async def keep(key: str, state: State) -> None:
    records[key, "parameter state of task keep"] = state

async def quote() -> State:
    return State(*{meanings})

@app.workflow
async def hold(key: str, state: State, flow: fdn.Flow) -> None:
    result = await flow.step(quote)
    await flow.signal("go")
    records[key, "signal state of workflow hold"] = await flow.signal("state", type=State)
    records[key, "parameter state of task hold"] = state
    records[key, "the result of step quote of workflow hold"] = result

@app.actor("account")
class Account:
    state: State
    me: fdn.ActorContext

    async def open(self, values: list[int]) -> None:
        self.state = State(*values)
        self.me.alarm(self.audit, self.state, after={audit_s})

    async def audit(self, state: State) -> None:
        records[self.me.key, "parameter state of actor account.audit"] = state

    async def read(self) -> State:
        return self.state

@app.actor("reminder")
class Reminder:
    state: int = 0
    me: fdn.ActorContext

    async def plan(self, work: str) -> None:
        self.me.alarm(self.remind, work, *stored[work].values(), after={wait_s})

    async def remind(self, work: str, {parameters}) -> None:
        seen[work] = {values}

    async def tell(self, work: str, {parameters}) -> None:
        seen[work] = {values}
"""


def _edited(rng: random.Random, former: _Names, numbers: Iterator[int]) -> _Names:
    names = [*former.items()]
    for edit in rng.choices(("insert", "remove", "rename", "replace", "swap"), k=rng.choice((1, 1, 2, 3))):
        at, other = rng.randrange(len(names)), rng.randrange(len(names))
        number = next(numbers)
        if edit == "insert":
            names.insert(rng.randint(0, len(names)), (f"p{number}", number))
        elif edit in ("rename", "replace"):
            names[at] = f"p{number}", names[at][1] if edit == "rename" else number
        elif edit == "swap":
            names[at], names[other] = names[other], names[at]
        elif len(names) > 1:
            del names[at]
    return dict(names)


class _Deployments:
    def __init__(self, rng: random.Random, cluster: Cluster) -> None:
        self._rng = rng
        self._cluster = cluster
        self._make_class: Any = rng.choice((msgspec.defstruct, dataclasses.make_dataclass))
        self._stored: dict[str, _Names] = {}  # the arguments of each work
        self._seen: dict[str, dict[int, int]] = {}  # the values that each work has run with, by meaning
        self._lists: dict[str, _Names] = {}  # all parameters of the release that has stored each work
        self._records: dict[tuple[str, str], Any] = {}  # the decoded records of waiting work, by release and place
        self._refusals: dict[str, str] = {}  # the errors of actor calls, by work
        self._judged: set[str] = set()  # the work that has run, and was judged
        self._code: dict[str, Any] = {}

    async def play(self) -> Figures:
        rng, numbers = self._rng, itertools.count(1)
        first = {f"p{it}": it for it in itertools.islice(numbers, rng.randint(2, 4))}
        second = _edited(rng, first, numbers)
        releases = [first, second, first] if rng.random() < 0.5 else [first, second]
        for number, names in enumerate(releases):
            former_class = self._code.get("Reminder")
            await self._deploy(names)
            if number:
                await self._call(f"call.{number}", former_class, releases[number - 1])
                await self._judge_one(f"call.{number}", names)
                await self._judge_state(str(number - 1), releases[number - 1], names)
            if number == len(releases) - 1 or (number and rng.random() < 0.5):
                await self._judge_work(names)
            if number < len(releases) - 1:
                await self._store(str(number), names)
        return {"kept": len(self._seen), "reported": len(self._stored) - len(self._seen)}

    async def _deploy(self, names: _Names) -> None:
        state = self._make_class("State", [(it, int, 0) for it in names])
        self._code = {"__name__": "shop", "fdn": fdn, "State": state, "stored": self._stored, "seen": self._seen}
        self._code["records"] = self._records
        parameters = ", ".join(f"{it}: int = 0" for it in names)
        values = "{" + ", ".join(f"{meaning}: {it}" for it, meaning in names.items()) + "}"
        source = _SOURCE.format(
            parameters=parameters, values=values, meanings=[*names.values()], wait_s=_WAIT_S, audit_s=_AUDIT_S
        )
        exec(source, self._code)  # noqa: S102
        if self._cluster.nodes:
            await self._cluster.stop("n1")
        await self._cluster.start("n1", self._code["app"])
        await asyncio.sleep(1)

    async def _store(self, release: str, names: _Names) -> None:
        node, pay = self._cluster["n1"], self._code["pay"]
        for kind in (*_TASKS, *_WORKFLOWS, "schedule", "alarm"):
            work = f"{kind}.{release}"
            self._stored[work] = dict([*names.items()][: self._rng.randint(1, len(names))])
            self._lists[work] = names
            args = (work, *self._stored[work].values())
            if kind == "alarm":
                await node.actor("reminder", work).plan(work)
            elif kind == "schedule":
                await node.tasks.schedule(self._rng.choice((pay, "pay")), id=work, args=args, every=_WAIT_S)
            elif kind in _WORKFLOWS:
                await node.submit(self._code["order"], *(args if kind == "workflow" else [work]), id=work)
            elif kind == "retried":
                await node.submit(pay, work, id=work)
            else:
                await node.submit(pay if kind == "task" else "pay", *args, id=work, after=_WAIT_S)
        state = self._code["State"](*names.values())
        await node.submit(self._code["keep"], release, state, after=_AUDIT_S)
        await (await node.submit(self._code["hold"], release, state, id=release)).signal("state", state)
        await node.actor("account", release).open([*names.values()])
        await node.kv.update(release, self._code["State"], lambda _: state)
        await asyncio.sleep(0.5)

    async def _call(self, work: str, former_class: Any, names: _Names) -> None:
        self._stored[work] = dict([*names.items()][: self._rng.randint(1, len(names))])
        self._lists[work] = names
        try:
            await self._cluster["n1"].actor(former_class, work).tell(work, *self._stored[work].values())
        except fdn.BadRequest as error:
            self._refusals[work] = error.message

    async def _judge_work(self, names: _Names) -> None:
        # A submission by name fails if it fits no node, so the operator retries it after a roll-back.
        for work in [it for it in self._stored if it.startswith("by-name")]:
            if await (run := self._cluster["n1"].tasks.run("pay", work)).status() == "failed":
                await run.retry()
        await self._cluster.skip(_WAIT_S + 1)
        await asyncio.sleep(1)
        for work in [it for it in self._stored if it not in self._judged]:
            await self._judge_one(work, names)
        if all(it.keys() <= names.keys() for it in self._stored.values()) and "by position" in await self._problems():
            raise Violation(f"needless: the function takes {names}; {await self._problems()}")

    async def _judge_one(self, work: str, names: _Names) -> None:
        stored, kind = self._stored[work], work.partition(".")[0]
        story = f"{work} was stored with {stored}, and the function takes {names}"
        # The meaning of each new name, at its position.
        new = [None if name in self._lists[work] else meaning for name, meaning in names.items()]
        if work in self._seen or kind == "call":
            self._judged.add(work)
        if work in self._seen:
            values = {meaning: it for meaning, it in self._seen[work].items() if it}
            assumed = {
                names[it] if it in names else new[at] if at < len(new) else None: meaning
                for at, (it, meaning) in enumerate(stored.items())
            }
            if values != assumed:
                raise Violation(f"shifted: {story}; it has run with {values}")
            warning = f"name_changed/{_PLACES.get(kind, 'task pay')};"
            if not stored.keys() <= names.keys() and warning not in await self._problems():
                raise Violation(f"silent: {story}; it has run with {values}")
        elif all(it in names or any(new[at : at + 1]) for at, it in enumerate(stored)):
            raise Violation(f"stuck: {story}; {await self._report_of(work)}")
        elif "parameters have changed" not in await self._report_of(work):
            raise Violation(f"silent: {story}; it has not run")

    async def _problems(self) -> str:
        await asyncio.sleep(2)
        return " ".join(f"{it.kind} {it.subject}; {it.sentence}" for it in await self._cluster["n1"].problems.ls())

    async def _report_of(self, work: str) -> str:
        node, kind = self._cluster["n1"], work.partition(".")[0]
        if kind == "call":
            return self._refusals[work]
        if kind == "alarm":
            return " ".join(it.reason for it in await node.problems.ls() if it.kind == "actor_alarm_failing")
        if kind == "schedule":
            work = next(it.last_id for it in await node.tasks.schedules("pay") if it.id == work)
        return (await node.tasks.run("order" if kind in _WORKFLOWS else "pay", work).info()).error

    async def _judge_state(self, key: str, stored: _Names, names: _Names) -> None:
        node = self._cluster["n1"]
        reads = {
            "actor_state_undeclared": await node.actor("account", key).read(),
            "key_field_renamed": await node.kv.get(key, returns=self._code["State"]),
        }
        await node.tasks.run("hold", key).signal("go")
        await self._cluster.skip(_AUDIT_S + 1)
        problems = await self._problems()
        reads |= {f"name_changed/{it}": self._records[key, it] for it in _RECORDS}
        for problem, read in reads.items():
            values = msgspec.to_builtins(read)
            is_lost = any(values[it] != meaning for it, meaning in names.items() if meaning in stored.values())
            if is_lost and problem not in problems:
                raise Violation(f"silent: {stored} reads as {values}, without {problem}")
            if problem in problems and (stored.keys() <= names.keys() or names.keys() <= stored.keys()):
                raise Violation(f"needless: {stored} reads as {values}, with {problem}")


def _plan(simulation: Simulation, nodes: int) -> tuple[Fault, ...]:
    return ()  # a run draws its own restarts


def _play(simulation: Simulation, nodes: int, faults: Sequence[Fault]) -> Figures:
    async def run() -> Figures:
        async with Cluster(seed=simulation.world.seed) as cluster:
            return await _Deployments(simulation.world.rng("releases"), cluster).play()

    disabled = logging.root.manager.disable
    logging.disable(logging.CRITICAL)  # reports of changes are expected
    try:
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            return runner.run(run())
    finally:
        logging.disable(disabled)


SIGNATURES: Final = Scenario(
    name="signatures",
    summary="stored arguments and fields keep their meaning over releases, or the work reports the change",
    nodes=1,
    plan=_plan,
    play=_play,
    counted={kind: kind for kind in ("shifted", "stuck", "silent", "needless")},
    summed=("kept", "reported"),
)
