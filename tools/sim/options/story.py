"""One seed of `sim options`: gives each submission and command to the product and the model, and compares them."""

import asyncio
import collections
import contextvars
import dataclasses
import datetime
import random
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

import fdn
from tools.sim.options.draws import BODY, FEATURES, KINDS, OFF_TICK_S, TICK_S, draw_options, features_of, keywords_of
from tools.sim.options.model import Call, Difference, Model
from tools.sim.options.worlds import World

__all__ = ("Story",)

_STEPS: Final = 24
_BLACKOUT_STEP: Final = 21  # late, when schedules and waiting tasks have gathered
_SETTLE_S: Final = 0.003
_PHASE_S: Final = 0.0371  # each step begins this much later in its tick, so that its timers meet no other step's
_LARGE_VERSION: Final = 3
_GROUP_SIZES: Final = (3, 3, 12)  # the ids of the largest group sort differently as texts
_Step = Callable[[str], Awaitable[None]]  # takes a task's name


class Story:
    """Draws the next step from the model's state.

    Attributes:
        reached: The features that each name has used.
        lines: What has happened, for the report of a difference.
    """

    def __init__(self, seed: int, world: World, grants: Mapping[tuple[str, str], int]) -> None:
        self._rng = rng = random.Random(seed)
        self._world = world
        self._grants = grants
        self._tasks = world.tasks
        share = rng.choice((0.15, 0.3, 0.5))
        self._features = [it for it in FEATURES if it != "blackout" and rng.random() < share]
        self._names = ["a", "b"] if "shared" in self._features else ["a"]
        self._kind = rng.choice(KINDS)
        self._options = {name: draw_options(rng, self._features) for name in self._names}
        self._model = Model(world.wall())
        self._apps: dict[object, fdn.App] = {}  # by the options of all names
        self._functions: dict[str, Any] = {}
        self._stubs = {name: fdn.task_stub(name=name)(self._function(name)) for name in self._names}
        self._runs: dict[tuple[str, str], asyncio.Future[None]] = {}
        self._contexts: dict[tuple[str, str], contextvars.Context] = {}  # of the latest runs
        self._ids: dict[tuple[str, str], str] = {}  # the product's id of a task, by its name and the model's id
        self._groups: list[tuple[str, str]] = []
        self._start_at = 0.0
        self._starts: dict[int, tuple[float, str, str, Call]] = {}  # that the model has not seen yet, by grant
        self.reached = collections.defaultdict[str, set[str]](set)
        self.lines = [f"key: {self._kind.annotation}"]
        self.starts = 0

    async def play(self) -> None:
        """Play all steps.

        Raises:
            Difference: The product differs from the model.
        """
        began_at = self._world.wall()
        await self._start_worker()
        tick = 0
        for step in range(1, _STEPS + 1):
            await self._compare(is_whole=step % 6 == 0 or step == _BLACKOUT_STEP)
            tick += self._rng.choice((0, 0, 0, 1, 1, 3))
            while (wait_s := began_at + tick * TICK_S + step * _PHASE_S - self._world.wall()) < 0:
                tick += 1
            await asyncio.sleep(wait_s - _SETTLE_S)
            await self._compare(is_whole=False)
            act = self._blackout if step == _BLACKOUT_STEP else self._draw_step()
            await act(self._rng.choice(self._names))
        await self._compare(is_whole=True)

    async def _compare(self, *, is_whole: bool) -> None:
        await asyncio.sleep(_SETTLE_S)
        for name in self._names if "keep" in self._features else ():
            await self._tasks.counts(name)  # an idle leader deletes in batches
        self._catch_up()
        self._model.check_idle()
        for name in self._names if is_whole else ():
            listed = await self._tasks.list(name, limit=None)
            self._model.check_list(name, [(self._model_id(name, it.id), it.state) for it in listed])

    async def _pause_briefly(self) -> None:
        """Let the product and the model follow one part of a step."""
        await asyncio.sleep(_SETTLE_S / 10)
        self._catch_up()

    def _catch_up(self) -> None:
        """Tell the model of the starts, in the order of their grants."""
        for number in sorted(self._starts):
            at, name, id, call = self._starts.pop(number)
            self._model.advance(at)
            self._model.start(name, id, call)
        self._model.advance(self._world.wall())

    def _draw_step(self) -> _Step:
        if not self._model.has_worker and self._rng.random() < 0.4:
            return self._outage
        orders: list[_Step] = [order for it in self._features if (order := getattr(self, f"_{it}", None))]
        kinds: list[list[_Step]] = [[self._submit], [self._finish] * bool(self._runs), orders]
        return self._rng.choice(self._rng.choice([it for it in kinds if it]))

    def _has(self, name: str, feature: str, chance: float = 0.4) -> bool:
        is_used = feature in self._features and self._rng.random() < chance
        if is_used:
            self.reached[name].add(feature)
        return is_used

    def _note(self, text: str, name: str = "", feature: str = "") -> None:
        self.lines.append(f"{self._world.wall() % 1000:8.3f} {feature} {name} {text}")
        if feature:
            self.reached[name].add(feature)

    async def _expect(self, expected: object, answer: Awaitable[Any]) -> None:
        """Compare an answer with the expected one, or with a set of possible ones. An error counts as its name."""
        try:
            got = await answer
        except (fdn.BadRequest, fdn.Conflict) as error:
            self._note(error.message)
            got = type(error).__name__
        if got not in (list(expected) if isinstance(expected, set) else [expected]):
            raise Difference(f"the answer is {got!r}, not {expected!r}")

    def _model_id(self, name: str, task_id: str) -> str:
        schedule, _, time = task_id.partition("@")
        own = f"{schedule}@{int(datetime.datetime.fromisoformat(time).timestamp())}" if time else task_id
        self._ids[name, own] = task_id
        return own

    # --- the worker

    def _function(self, name: str) -> Any:
        async def work(
            task: fdn.TaskContext, context: fdn.Context, key: Any = None, version: int = 0, body: str = ""
        ) -> None:
            id = self._model_id(name, task.id)
            self._note(f"starts {name} {id}")
            self.starts += 1
            self.reached[name] |= features_of(self._options[name])
            call = Call(key, version, context.headers.get("tenant", ""))
            self._starts[self._grants[name, task.id]] = self._world.wall(), name, id, call
            self._contexts[name, id] = contextvars.copy_context()
            end = self._runs[name, id] = asyncio.get_running_loop().create_future()
            try:
                await end
            finally:
                if self._runs.get((name, id)) is end:
                    del self._runs[name, id]

        work.__annotations__["key"] = Any if self._kind.annotation is Any else self._kind.annotation | None
        return work

    async def _start_worker(self) -> None:
        app = self._apps.setdefault(tuple(self._options.values()), fdn.App("options"))
        for name, options in self._options.items():
            if name not in app.tasks:
                app.task(name=name, **keywords_of(options))(self._function(name))
            self._functions[name] = app.tasks[name].function
            changed = {it.name: getattr(options, it.name) for it in dataclasses.fields(options)}
            self._note(str({key: it for key, it in changed.items() if it != getattr(type(options), key)}), name)
            self._model.declare(name, options, Call())
        await self._world.start_worker(app)

    async def _stop_worker(self) -> None:
        if self._model.has_worker:
            self._model.lose_worker()
            await self._world.stop_worker()
            await self._pause_briefly()

    async def _finish(self, _: str) -> None:
        name, id = self._rng.choice(sorted(self._runs))
        options = self._options[name]
        outcome = "no_retry" if self._has(name, "no_retry", 0.2) else self._rng.choice(("returns", "raises"))
        pause_s = 3 * TICK_S if outcome == "raises" and self._has(name, "retry_after") else 0.0
        if outcome == "raises" and self._world.has_jitter and options.backoff:
            pause_s = pause_s or options.backoff
        self._note(f"{id} {outcome} {pause_s or ''}", name)
        self._model.finish(name, id, outcome, pause_s)
        end = self._runs.pop((name, id))
        if outcome == "returns":
            end.set_result(None)
        else:
            end.set_exception(
                KeyError() if outcome == "no_retry" else fdn.RetryAfter(pause_s) if pause_s else OSError()
            )

    async def _outage(self, name: str) -> None:
        self._note("stop" if self._model.has_worker else "start", name, "outage")
        await (self._stop_worker() if self._model.has_worker else self._start_worker())

    async def _rollout(self, name: str) -> None:
        self._note("", name, "rollout")
        await self._stop_worker()
        self._options[name] = draw_options(self._rng, self._features)
        while rivals := self._model.rivals(name, self._options[name]):
            await self._expect(
                self._model.cancel(name, rivals[0]), self._tasks.cancel(self._ids[name, rivals[0]], name)
            )
            await self._pause_briefly()
        await self._start_worker()

    async def _failover(self, name: str) -> None:
        if self._world.fail_over():
            self._note("", name, "failover")

    async def _blackout(self, name: str) -> None:
        seconds = self._rng.choice((1, 2, 4, 7, 13)) * TICK_S
        self._note(f"{seconds} s", name, "blackout")
        await self._stop_worker()
        self._model.resume(await self._world.black_out(seconds))
        self._tasks = self._world.tasks
        await self._compare(is_whole=True)
        await self._start_worker()

    async def _forget(self, name: str) -> None:
        await self._stop_worker()
        await self._cancel_all(name)
        self._note("", name, "forget")
        await self._expect(None if self._model.forget(name) else "Conflict", self._tasks.forget(name))
        await self._start_worker()

    # --- submissions

    def _draw_call(self, name: str, tenant: str) -> tuple[Call, tuple[Any, ...]]:
        """Return what the function gets, and arguments that spell it."""
        spellings = self._rng.choice(self._kind.values)
        version = _LARGE_VERSION if self._has(name, "large", 0.3) else self._rng.randrange(2)
        body = [BODY] * (version == _LARGE_VERSION)
        return Call(spellings[0], version, tenant), (self._rng.choice(spellings), version, *body)

    def _draw_tenant(self, name: str) -> str:
        return (
            self._rng.choice(("acme", "bolt"))
            if self._has(name, "headers", 0.8) or self._has(name, "header_key", 0.8)
            else ""
        )

    def _draw_target(self, name: str) -> Any:
        return (
            name if self._has(name, "name") else self._stubs[name] if self._has(name, "stub") else self._functions[name]
        )

    def _draw_shape(self, name: str) -> dict[str, Any]:
        """Return the options of one submission."""
        rng, now, options, timing = self._rng, self._world.wall(), dict[str, Any](), {}
        if self._has(name, "own_priority"):
            options["priority"] = rng.choice((-1, 0, 5))
        if self._has(name, "own_unique"):
            options["unique"] = rng.choice((True, "x", "y"))
        if self._has(name, "own_debounce"):
            options["debounce"] = rng.choice((0.0, TICK_S))
        if self._has(name, "own_expires"):
            options["expires"] = rng.choice((1, 4)) * TICK_S + OFF_TICK_S
        if self._has(name, "at", 0.6):
            self._start_at = self._start_at if self._start_at > now + 0.1 else now + 4 * TICK_S
            timing = {"at": self._start_at}
        elif self._has(name, "after"):
            timing = {"after": rng.choice((1, 3)) * TICK_S}
        return options | timing

    def _new_id(self) -> str:
        return f"{self._rng.getrandbits(24):06x}"

    async def _submit(self, name: str, parent: str = "") -> None:
        tenant, given = self._draw_tenant(name), self._draw_shape(name)
        if parent:
            tenant = self._model.names[name].tasks[parent].call.tenant
        call, args = self._draw_call(name, tenant)
        id = self._rng.choice("ijk") if not parent and self._has(name, "id", 0.6) else self._new_id()
        named = self._rng.randrange(len(args) + 1)
        kwargs = dict(zip(("key", "version", "body")[named:], args[named:], strict=False))
        target = self._draw_target(name)
        self._note(f"submit {id} {args[0]!r:.40} {call.version} {tenant} {given} through {target!r:.12}", name)

        async def submit() -> str:
            with fdn.headers({"tenant": tenant} if tenant else {}):
                return self._model_id(name, (await self._tasks.submit(target, args[:named], kwargs, id=id, **given)).id)

        refusals = self._model.refusals(name, id, call, given)
        stored = "" if refusals else self._model.submit(name, id, call, parent=parent, **given)
        context = self._contexts[name, parent].copy() if parent else None
        await self._expect(refusals or stored, asyncio.create_task(submit(), context=context))
        if stored not in ("", id):
            await self._expect(self._ids[name, stored], self._id_of_task(name, id))

    async def _id_of_task(self, name: str, id: str) -> str:
        return (await self._tasks.get(id, name)).id

    async def _successor(self, name: str) -> None:
        """Let a running task make a submission."""
        if running := [id for title, id in sorted(self._runs) if title == name]:
            self._note(parent := self._rng.choice(running), name, "successor")
            await self._submit(name, parent)

    async def _group(self, name: str) -> None:
        tenant, given = self._draw_tenant(name), self._draw_shape(name)
        calls = [self._draw_call(name, tenant) for _ in range(self._rng.choice(_GROUP_SIZES))]
        group = self._new_id()
        self._groups.append((name, group))
        self._note(f"{group} {[f'{it[0]!r:.25} {it[1]}' for _, it in calls]} {tenant} {given}", name, "group")
        expected = self._model.refusals(name, group, calls[0][0], given) or [
            self._model.submit(name, f"{group}/{at}", call, **given) for at, (call, _) in enumerate(calls)
        ]

        async def submit() -> list[str]:
            with fdn.headers({"tenant": tenant} if tenant else {}):
                ids = await self._tasks.submit_many(
                    self._draw_target(name), [it for _, it in calls], group=group, **given
                )
            return [self._model_id(name, it) for it in ids]

        await self._expect(expected, submit())

    async def _schedule(self, name: str) -> None:
        tenant = self._draw_tenant(name)
        call, args = self._draw_call(name, tenant)
        if not _is_large(call):
            id, period_s = self._rng.choice("st"), self._rng.choice((2, 3)) * TICK_S
            self._note(f"{id} every {period_s} {args[0]!r:.40} {call.version} {tenant}", name, "schedule")
            self._model.schedule(name, id, period_s, call)
            with fdn.headers({"tenant": tenant} if tenant else {}):
                await self._tasks.schedule(self._draw_target(name), args, id=id, every=period_s)

    # --- operator's commands

    async def _unschedule(self, name: str) -> None:
        id = self._rng.choice("st")
        self._note(id, name, "unschedule")
        await self._expect(self._model.unschedule(name, id), self._tasks.unschedule(name, id))

    async def _pause(self, name: str) -> None:
        is_paused = self._rng.random() < 0.45
        self._note(str(is_paused), name, "pause")
        await self._expect(
            self._model.pause(name, is_paused), (self._tasks.pause if is_paused else self._tasks.resume)(name)
        )

    async def _cancel(self, name: str) -> None:
        if id := await self._draw_id(name):
            self._note(id, name, "cancel")
            await self._expect(self._model.cancel(name, id), self._tasks.cancel(self._ids[name, id], name))

    async def _retry(self, name: str) -> None:
        if id := await self._draw_id(name):
            self._note(id, name, "retry")
            await self._expect(self._model.retry(name, id), self._tasks.retry(self._ids[name, id], name))

    async def _draw_id(self, name: str) -> str:
        id = self._rng.choice(list(self._model.names[name].tasks) or [""])
        if id and (name, id) not in self._ids:
            for info in await self._tasks.list(name, limit=None):
                self._model_id(name, info.id)
        return id if (name, id) in self._ids else ""

    async def _cancel_all(self, name: str) -> None:
        self._note("", name, "cancel_all")
        for state in ("scheduled", "waiting", "running"):
            if self._model.names[name].having(state):
                await self._expect(self._model.cancel_all(name, state), self._tasks.cancel_all(name, state=state))
                await self._pause_briefly()

    async def _retry_all(self, name: str) -> None:
        state = self._rng.choice(("failed", "cancelled", "scheduled"))
        self._note(state, name, "retry_all")
        await self._expect(self._model.retry_all(name, state), self._tasks.retry_all(name, state=state))

    async def _retry_group(self, _: str) -> None:
        if self._groups:
            name, group = self._rng.choice(self._groups)
            self._note(group, name, "retry_group")
            await self._fail_runs(name)
            if not any(it.startswith(group) for it in self._model.names[name].tasks):
                return
            await self._expect(
                self._model.retry_all(name, "failed", f"{group}/"), self._tasks.group(name, group).retry()
            )

    async def _fail_runs(self, name: str) -> None:
        for id in [id for title, id in sorted(self._runs) if title == name]:
            self._model.finish(name, id, "no_retry")
            self._runs.pop((name, id)).set_exception(KeyError())
            await self._pause_briefly()


def _is_large(call: Call) -> bool:
    return call.version == _LARGE_VERSION or len(repr(call.key)) > len(BODY)
