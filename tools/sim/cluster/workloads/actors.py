"""The workload of actors: saved state, idempotent calls by id, moves, and transfers whose sum is constant.

Each account logs its changes, and replies to a change with its position in that log. So the final log shows whether
every reply was true. Some changes also call a tally, which a repeated method must change once. The promises are those
of docs/how-to/actors.md.
"""

import asyncio
import contextlib
import dataclasses
import functools
import math
from typing import Final

import msgspec

import fdn
from tools.sim.cluster.workloads._runs import Rounds, insist
from tools.sim.cluster.workloads._traffic import LongWork
from tools.sim.cluster.world import Answer, Process, Workload, World
from tools.sim.history import Outcome

__all__ = ("Actors",)

_ACCOUNT: Final = "account"
_TALLY: Final = "tally"
_DELIVER: Final = "actors.deliver"
_CENTS: Final = 1000  # of a new account
_WORK_S_MAX: Final = 12.0  # outlasts the drain; all other calls of the account wait meanwhile


class _Books(msgspec.Struct):
    cents: int = _CENTS
    log: list[str] = []


@dataclasses.dataclass(eq=False, kw_only=True)
class _Change:
    """One change of an account, with the answers to all its calls. A change with a `target` sends one cent there."""

    token: str
    key: str
    target: str
    is_refused: bool
    has_id: bool
    calls_tally: bool
    is_tallied: bool = False
    work_s: float
    asked_at: float
    calls: int = 0
    answers: list[Answer[int]] = dataclasses.field(default_factory=list)


class Actors(Workload):
    """Changes, reads, moves and stops a few accounts."""

    NAME = "actors"
    RARE = (
        "actors: a method ran twice for one change",
        "actors: a repeated method called the tally again",
        "actors: a change with an unknown outcome was committed",
        "actors: a repetition by id got the first reply",
        "actors: an operator moved an actor",
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._long = LongWork(world, share=0.1)
        self._rounds = Rounds(world, 24, self._round)
        self._keys = [f"k{number}" for number in range(world.rng.randint(2, 4))]
        self._idle_s = world.rng.choice([1, 5, 600])
        self._changes: dict[str, _Change] = {}
        self._reads: list[tuple[str, Answer[list[str]]]] = []
        self._ran: set[str] = set()
        self._stored: set[str] = set()

    def declare(self, app: fdn.App, process: Process) -> None:
        world, changes, ran = self.world, self._changes, self._ran

        @app.actor(_TALLY, idle=self._idle_s)
        class Tally:
            state: list[str]

            def add(self, token: str) -> None:
                self.state.append(token)

        @app.actor(_ACCOUNT, idle=self._idle_s)
        class Account:
            state: _Books
            me: fdn.ActorContext
            node: fdn.Node
            is_in_call = False

            async def change(self, token: str, work_s: float) -> int:
                change = changes[token]
                world.require(self.me.key == change.key, "actors: a call reached another actor", (change, self.me.key))
                world.require(not self.is_in_call, "actors: an actor ran two calls at once", change)
                if token in ran and not change.is_refused:
                    world.reach("actors: a method ran twice for one change")
                ran.add(token)
                self.state.log.append(token)
                if change.target:
                    self.state.cents -= 1
                    self.me.submit(_DELIVER, change.target, token)
                self.is_in_call = True
                try:
                    if change.calls_tally and not change.is_refused:
                        if change.is_tallied:
                            world.reach("actors: a repeated method called the tally again")
                        with contextlib.suppress(fdn.DeadlineExceeded, fdn.Unreachable, fdn.Overloaded):
                            await self.node.actor(_TALLY, "all", timeout=1).add(token)
                            change.is_tallied = True
                    await asyncio.sleep(work_s)
                finally:
                    self.is_in_call = False
                if change.is_refused:
                    raise fdn.Conflict(f"{token} is refused")
                return len(self.state.log) - 1

            async def credit(self, token: str) -> None:
                self.state.log.append(f"+{token}")
                self.state.cents += 1

            async def read(self) -> list[str]:
                return list(self.state.log)

        @app.task(name=_DELIVER, retries=1000, backoff=0.5, backoff_max=2)
        async def deliver(target: str, token: str, node: fdn.Node, task: fdn.TaskContext) -> None:
            credit = functools.partial(node.actor(_ACCOUNT, target, id=task.id, timeout=5).credit, token)
            await insist(world, process, f"actor.credit {target} {token}", credit)

    async def drive(self, process: Process) -> None:
        await self._rounds.drive(process)

    async def _round(self, process: Process) -> None:
        rng = process.rng
        actions = rng.choices([self._change, self._read, self._steer, self._repeat], [6, 2, 2, 2], k=rng.randint(1, 4))
        await asyncio.gather(*(action(process, rng.choice(self._keys)) for action in actions))

    def _refusals(self) -> tuple[type[Exception], ...]:
        """how-to/actors.md: `NotFound` means that no node has the class, and that it has no stored actor."""
        return () if self._stored else (fdn.NotFound,)

    async def _change(self, process: Process, key: str) -> _Change:
        rng = process.rng
        change = _Change(
            token=f"c{len(self._changes)}",
            key=key,
            target=rng.choice(self._keys) if rng.random() < 0.3 else "",
            is_refused=self.world.is_busy and rng.random() < 0.15,
            has_id=rng.random() < 0.5,
            calls_tally=rng.random() < 0.5,
            work_s=min(self._long.draw_s(process), _WORK_S_MAX) or rng.choice([0.0, 0.0, 0.05, 0.5]),
            asked_at=self.world.now,
        )
        self._changes[change.token] = change
        for _ in range(4 if change.has_id else 1):
            if await self._call(process, change) and rng.random() < 0.6:
                break
            await asyncio.sleep(rng.uniform(0, 4))
        return change

    async def _call(self, process: Process, change: _Change) -> bool:
        rng, key = process.rng, change.key
        timeout_s = rng.choice([2, 10]) + int(change.work_s)
        actor = process.api.actor(_ACCOUNT, key, id=change.token * change.has_id, timeout=timeout_s)
        expected = self._refusals() + ((fdn.Conflict,) if change.is_refused else ())
        change.calls += 1
        call = actor.change(change.token, change.work_s)
        answer = await self.world.ask(process, f"actor.change {key} {change.token}", call, expected)
        change.answers.append(answer)
        if answer.is_ok:
            self._stored.add(key)
        return answer.is_ok

    async def _repeat(self, process: Process, key: str) -> None:
        """Repeat the last calls with an id, which other processes may have made long ago."""
        for change in [it for it in self._changes.values() if it.key == key and it.has_id][-2:]:
            await self._call(process, change)

    async def _read(self, process: Process, key: str) -> None:
        call = process.api.actor(_ACCOUNT, key, timeout=5).read()
        self._reads.append((key, await self.world.ask(process, f"actor.read {key}", call, self._refusals())))

    async def _steer(self, process: Process, key: str) -> None:
        actors = process.api.actors
        if key not in self._stored:
            return
        if process.rng.random() < 0.5:
            await self.world.ask(process, f"actors.stop {key}", actors.stop(_ACCOUNT, key))
            return
        expected = (fdn.BadRequest, fdn.NotFound)  # no other node can hold the actor
        if (await self.world.ask(process, f"actors.move {key}", actors.move(_ACCOUNT, key), expected)).is_ok:
            self.world.reach("actors: an operator moved an actor")

    async def _books(self, process: Process) -> dict[str, _Books]:
        books = {}
        for key in self._keys:
            show = functools.partial(process.api.actors.show, _ACCOUNT, key)
            info = (await insist(self.world, process, f"actors.show {key}", show, (fdn.NotFound,))).value
            books[key] = msgspec.convert(info.state, _Books) if info and info.state else _Books()
        return books

    async def unfinished(self, process: Process) -> str:
        await self._rounds.ended()
        tokens = {token for it in (await self._books(process)).values() for token in it.log}
        owed = [it.token for it in self._changes.values() if it.target and it.token in tokens]
        return ", ".join(f"the credit of {token}" for token in owed if f"+{token}" not in tokens)

    async def judge(self, process: Process) -> None:
        world = self.world
        await asyncio.gather(*(self._repeat(process, key) for key in self._keys))
        for change in await asyncio.gather(*(self._change(process, key) for key in self._keys)):
            world.require(change.answers[-1].is_ok, "actors: the healed cluster failed a call", change)
        for _ in range(30):
            if not await self.unfinished(process):
                break
            await asyncio.sleep(1)
        books = await self._books(process)
        total = sum(it.cents for it in books.values())
        world.require(total == _CENTS * len(books), "actors: the sum of the accounts has changed", books)
        show = functools.partial(process.api.actors.show, _TALLY, "all")
        info = (await insist(world, process, "actors.show tally", show, (fdn.NotFound,))).value
        for change in self._changes.values():
            self._judge_change(change, books)
            count = ((info and info.state) or []).count(change.token)
            world.require(change.is_tallied <= count <= 1, "actors: an inner call did not act once", (change, count))
        for key, read in self._reads:
            if read.value is not None:
                self._judge_read(key, read.value, read.began_at, books[key].log)

    def _judge_change(self, change: _Change, books: dict[str, _Books]) -> None:
        world = self.world
        log = books[change.key].log
        places = [place for place, token in enumerate(log) if token == change.token]
        replies = [answer.value for answer in change.answers if answer.is_ok]
        failures = sum(answer.outcome is Outcome.FAIL for answer in change.answers)
        evidence = (change, log)
        world.require(len(places) <= 1, "actors: one call changed the state twice", evidence)
        world.require(all(reply in places for reply in replies), "actors: the state lacks what a reply said", evidence)
        if change.is_refused or failures == change.calls:
            world.require(not places, "actors: a refused call changed the state", evidence)
        if change.target:
            credits = books[change.target].log.count(f"+{change.token}")
            world.require(credits == len(places), "actors: a task does not match its commit", (credits, evidence))
        if places and not replies:
            world.reach("actors: a change with an unknown outcome was committed")
        if len(replies) > 1:
            world.reach("actors: a repetition by id got the first reply")

    def _judge_read(self, key: str, seen: list[str], began_at: float, log: list[str]) -> None:
        self.world.require(seen == log[: len(seen)], "actors: a read saw what was never committed", (key, seen, log))
        for change in self._changes.values():
            answered_at = min((it.ended_at for it in change.answers if it.is_ok), default=math.inf)
            if change.key == key and answered_at < began_at:
                self.world.require(change.token in seen, "actors: a read missed an acknowledged change", (change, seen))
