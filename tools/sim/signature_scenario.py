"""`sim signatures`: stored values keep their meaning while releases edit signatures and state classes.

A seed draws a function's parameters and a class's fields. Each has a *meaning*: a number that survives a renaming, and
that is also its stored value. A release inserts, removes, renames and swaps them while work waits, and some seeds roll
it back. The functions report their values by meaning. The oracle has three rules:

- Work that runs gets exactly its stored meanings.
- Work runs if each stored name still exists, or was renamed in place. Other work that does not run says so.
- A state or a key that reads a default in place of a stored value raises a problem, and an unchanged class raises none.

No release puts a new meaning under a new name at the position of a vanished name. No program can tell that from a
renaming. The scenario uses only public names of fdn, so it also runs against a release.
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
_TASKS: Final = ("task", "by-name", "retried")
_WORKFLOWS: Final = ("workflow", "restarted", "step")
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

@app.actor("account")
class Account:
    state: State
    me: fdn.ActorContext

    async def open(self, values: list[int]) -> None:
        self.state = State(*values)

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
"""


def _edited(rng: random.Random, former: _Names, numbers: Iterator[int]) -> _Names:
    while True:
        names = [*former.items()]
        for edit in rng.choices(("insert", "remove", "rename", "swap"), k=rng.choice((1, 1, 2, 3))):
            at, other = rng.randrange(len(names)), rng.randrange(len(names))
            number = next(numbers)
            if edit == "insert":
                names.insert(rng.randint(0, len(names)), (f"p{number}", number))
            elif edit == "rename":
                names[at] = f"p{number}", names[at][1]
            elif edit == "swap":
                names[at], names[other] = names[other], names[at]
            elif len(names) > 1:
                del names[at]
        new = dict(names)
        places = zip(former, new, strict=False)
        if all(old in new or name in former or former[old] == new[name] for old, name in places):
            return new


class _Deployments:
    def __init__(self, rng: random.Random, cluster: Cluster) -> None:
        self._rng = rng
        self._cluster = cluster
        self._make_class: Any = rng.choice((msgspec.defstruct, dataclasses.make_dataclass))
        self._stored: dict[str, _Names] = {}  # the arguments of each work
        self._seen: dict[str, dict[int, int]] = {}  # the values that each work has run with, by meaning
        self._code: dict[str, Any] = {}

    async def play(self) -> Figures:
        rng, numbers = self._rng, itertools.count(1)
        first = {f"p{it}": it for it in itertools.islice(numbers, rng.randint(2, 4))}
        second = _edited(rng, first, numbers)
        releases = [first, second, first] if rng.random() < 0.5 else [first, second]
        for number, names in enumerate(releases):
            await self._deploy(names)
            if number:
                await self._judge_state(str(number - 1), releases[number - 1], names)
            if number == len(releases) - 1 or (number and rng.random() < 0.5):
                await self._judge_work(names)
            if number < len(releases) - 1:
                await self._store(str(number), names)
        return {"kept": len(self._seen), "reported": len(self._stored) - len(self._seen)}

    async def _deploy(self, names: _Names) -> None:
        state = self._make_class("State", [(it, int, 0) for it in names])
        self._code = {"__name__": "shop", "fdn": fdn, "State": state, "stored": self._stored, "seen": self._seen}
        parameters = ", ".join(f"{it}: int = 0" for it in names)
        values = "{" + ", ".join(f"{meaning}: {it}" for it, meaning in names.items()) + "}"
        exec(_SOURCE.format(parameters=parameters, values=values, wait_s=_WAIT_S), self._code)  # noqa: S102
        if self._cluster.nodes:
            await self._cluster.stop("n1")
        await self._cluster.start("n1", self._code["app"])
        await asyncio.sleep(1)

    async def _store(self, release: str, names: _Names) -> None:
        node, pay = self._cluster["n1"], self._code["pay"]
        for kind in (*_TASKS, *_WORKFLOWS, "schedule", "alarm"):
            work = f"{kind}.{release}"
            self._stored[work] = dict([*names.items()][: self._rng.randint(1, len(names))])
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
        await node.actor("account", release).open([*names.values()])
        await node.kv.update(release, self._code["State"], lambda _: self._code["State"](*names.values()))
        await asyncio.sleep(0.5)

    async def _judge_work(self, names: _Names) -> None:
        # A submission by name fails if it fits no node, so the operator retries it after a roll-back.
        for work in [it for it in self._stored if it.startswith("by-name")]:
            if await (run := self._cluster["n1"].tasks.run("pay", work)).status() == "failed":
                await run.retry()
        await self._cluster.skip(_WAIT_S + 1)
        await asyncio.sleep(1)
        for work, stored in self._stored.items():
            story = f"{work} was stored with {stored}, and the function takes {names}"
            if work in self._seen:
                values = {meaning: it for meaning, it in self._seen[work].items() if it}
                if values != {it: it for it in stored.values()}:
                    raise Violation(f"shifted: {story}; it has run with {values}")
            elif all(it in names or [*names.values()][at : at + 1] == [stored[it]] for at, it in enumerate(stored)):
                raise Violation(f"stuck: {story}; {await self._report_of(work)}")
            elif "parameters have changed" not in await self._report_of(work):
                raise Violation(f"silent: {story}; it has not run")

    async def _report_of(self, work: str) -> str:
        node, kind = self._cluster["n1"], work.partition(".")[0]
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
        await asyncio.sleep(2)
        problems = " ".join(f"{it.kind} {it.subject}" for it in await node.problems.ls())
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
