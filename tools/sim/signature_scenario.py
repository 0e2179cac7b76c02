"""`sim signatures`: stored values keep their meaning while releases edit signatures and state classes.

A seed draws a function's parameters and a class's fields. Each has a *meaning*: a number that survives a renaming, and
that is also its stored value. A release inserts, removes, renames and swaps them while work waits, and some seeds roll
it back. The functions report their values by meaning. The oracle has three rules:

- Work runs if each stored name still exists, and gets exactly its stored meanings. Other work waits, and says why.
- After a renaming in place, `resume(force=True)` runs a waiting task or workflow with its stored meanings.
- A stored record is read unless its class has both lost a field and gained one. A read replaces no value by a default.

An actor's caller with the former class counts as work too. Waiting work goes on after a roll-back.
The scenario uses only public names of fdn, so it also runs against a release.
"""

import asyncio
import contextlib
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
_WAIT_S: Final = 3600
_AUDIT_S: Final = 400  # the wait of a stored record, which the next release reads; above an alarm's longest backoff
_TASKS: Final = ("task", "by-name", "retried")
_WORKFLOWS: Final = ("workflow", "restarted", "step")
_HOLDERS: Final = ("argument", "result", "signal")  # where a workflow has its record
_RECORDS: Final = ("task", "alarm", *_HOLDERS)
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
    records[key, "task"] = state

async def quote() -> State:
    return State(*{meanings})

@app.workflow
async def argument(key: str, state: State, flow: fdn.Flow) -> None:
    await flow.signal("go")
    records[key, "argument"] = state

@app.workflow
async def result(key: str, flow: fdn.Flow) -> None:
    state = await flow.step(quote)
    await flow.signal("go")
    records[key, "result"] = state

@app.workflow
async def signal(key: str, flow: fdn.Flow) -> None:
    state = await flow.signal("state", type=State)
    await flow.signal("go")
    records[key, "signal"] = state

@app.actor("account")
class Account:
    state: State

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

    async def plan_audit(self, state: State) -> None:
        self.me.alarm(self.audit, state, after={audit_s})

    async def audit(self, state: State) -> None:
        records[self.me.key, "alarm"] = state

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
                for release in range(number):
                    await self._judge_records(str(release), releases[release], names)
            if number == len(releases) - 1 or (number and rng.random() < 0.5):
                await self._judge_work(names)
            if number == len(releases) - 1:
                await self._force(names)
            if number < len(releases) - 1:
                await self._store(str(number), names)
        return {"kept": len(self._seen), "waiting": len(self._stored) - len(self._seen)}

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
        await node.submit(self._code["argument"], release, state, id=release)
        await node.submit(self._code["result"], release, id=release)
        await (await node.submit(self._code["signal"], release, id=release)).signal("state", state)
        await node.actor("reminder", release).plan_audit(state)
        await node.actor("account", release).open([*names.values()])
        await node.kv.update(release, self._code["State"], lambda _: state)
        await asyncio.sleep(0.5)

    async def _call(self, work: str, former_class: Any, names: _Names) -> None:
        self._stored[work] = dict([*names.items()][: self._rng.randint(1, len(names))])
        try:
            await self._cluster["n1"].actor(former_class, work).tell(work, *self._stored[work].values())
        except fdn.VersionMismatch as error:
            self._refusals[work] = error.message

    async def _judge_work(self, names: _Names) -> None:
        await self._cluster.skip(_WAIT_S + 1)
        await asyncio.sleep(1)
        for work in [it for it in self._stored if it not in self._judged]:
            await self._judge_one(work, names)

    async def _judge_one(self, work: str, names: _Names) -> None:
        stored = self._stored[work]
        story = f"{work} was stored with {stored}, and the function takes {names}"
        if work in self._seen or work.startswith("call"):
            self._judged.add(work)
        if work in self._seen:
            if not stored.keys() <= names.keys() or self._values_of(work) != {*stored.values()}:
                raise Violation(f"shifted: {story}; it has run with {self._seen[work]}")
        elif stored.keys() <= names.keys():
            raise Violation(f"stuck: {story}; {await self._report_of(work)}")
        elif "parameters have changed" not in await self._report_of(work):
            raise Violation(f"silent: {story}; it has not run")

    def _values_of(self, work: str) -> set[int]:
        """Return the meanings that have reached their own parameter, and -1 for any other value."""
        return {meaning if it == meaning else -1 for meaning, it in self._seen[work].items() if it}

    async def _force(self, names: _Names) -> None:
        """Resume each waiting task and workflow whose lost parameters were all renamed in place."""
        forced = []
        for work, stored in self._stored.items():
            kind = work.partition(".")[0]
            lost = [(at, meaning) for at, (name, meaning) in enumerate(stored.items()) if name not in names]
            is_renamed = all([*names.values()][at : at + 1] == [meaning] for at, meaning in lost)
            if work not in self._seen and is_renamed and kind in ("task", "retried", "workflow", "restarted"):
                await self._cluster["n1"].tasks.run("order" if kind in _WORKFLOWS else "pay", work).resume(force=True)
                forced.append(work)
        await asyncio.sleep(2)
        for work in forced:
            if work not in self._seen or self._values_of(work) != {*self._stored[work].values()}:
                raise Violation(f"stuck: {work} was forced, and has run with {self._seen.get(work)}")

    async def _report_of(self, work: str) -> str:
        node, kind = self._cluster["n1"], work.partition(".")[0]
        if kind == "call":
            return self._refusals[work]
        if kind == "alarm":
            return " ".join(it.reason for it in await node.problems.ls() if it.kind == "actor_alarm_failing")
        if kind == "schedule":
            work = next(it.last_id for it in await node.tasks.schedules("pay") if it.id == work)
        return (await node.tasks.run("order" if kind in _WORKFLOWS else "pay", work).info()).error

    async def _judge_records(self, key: str, stored: _Names, names: _Names) -> None:
        node, reads = self._cluster["n1"], {}
        waiting = [it for it in _RECORDS if (key, it) not in self._records]
        with contextlib.suppress(fdn.VersionMismatch):
            reads["actor"] = await node.actor("account", key).read()
        with contextlib.suppress(fdn.VersionMismatch):
            reads["key"] = await node.kv.get(key, returns=self._code["State"])
        for workflow in (it for it in waiting if it in _HOLDERS):
            await node.tasks.run(workflow, key).signal("go")
        await self._cluster.skip(_AUDIT_S + 1)
        await asyncio.sleep(2)
        reads |= {it: self._records[key, it] for it in waiting if (key, it) in self._records}
        for place in ("actor", "key", *waiting):
            story = f"the {place}'s record {stored}, under the fields {names}"
            if place in reads:
                values = msgspec.to_builtins(reads[place])
                if any(values[it] != meaning for it, meaning in names.items() if meaning in stored.values()):
                    raise Violation(f"defaulted: {story}, reads as {values}")
            elif stored.keys() <= names.keys() or names.keys() <= stored.keys():
                raise Violation(f"stuck: {story}, is not read")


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
    summary="stored arguments and fields keep their meaning over releases, or the work waits",
    nodes=1,
    plan=_plan,
    play=_play,
    counted={kind: kind for kind in ("shifted", "stuck", "silent", "defaulted")},
    summed=("kept", "waiting"),
)
