"""Generates ordinary asyncio programs over `fdn.Flow`, as trees, and runs them.

All branches of a program write to one list. That list is an argument of steps, selects branches, and is the result. So
any other order of two callbacks shows.
"""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import dataclasses
import itertools
import random
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from typing import Any, Final

import fdn

__all__ = ("COMPLETE", "CONSTRUCTS", "TIMERS_S", "Interpreter", "Tree", "generate", "with_habits")

_LEAVES: Final = ("equal", "equal", "step", "sleep", "signal", "update", "child", "now", "yields")
# These run each of their parts to its end, whichever outcome comes first.
COMPLETE: Final = (
    *("sequence", "gather", "group", "as_completed", "queue", "event"),
    *("lock", "semaphore", "condition", "generator", "recursion", "catch"),
)
_NESTING: Final = (*COMPLETE, "race", "background", "wait", "branch")
# Each of these encloses one construct.
_HABITS: Final = ("thread", "scope", "tenacity", "finally", "bare_except", "limit", "pause", "unawaited", "captured")
CONSTRUCTS: Final = (*dict.fromkeys(_LEAVES), *_NESTING, *_HABITS)
_MOMENT_S: Final = 1e-4  # threads and time limits end long before the scenario's next action
# The timers of asyncio outlast a run, unless the scenario lets them expire. No rule orders two timers that end at one
# moment, so each takes the next of these durations.
TIMERS_S: Final = tuple(1000 * (1 + 7 * it % 32) for it in range(32))
_ERRORS: Final = (fdn.Error, ExceptionGroup)


@dataclasses.dataclass(frozen=True, slots=True)
class Tree:
    """One construct. `number` selects its variant, and names it in the shared list."""

    kind: str
    number: int
    parts: tuple["Tree", ...] = ()

    def __str__(self) -> str:
        return f"{self.kind}{self.number}" + (f"({', '.join(map(str, self.parts))})" if self.parts else "")

    def nodes(self) -> Iterator["Tree"]:
        """Yield this construct, and all inside it."""
        yield self
        for part in self.parts:
            yield from part.nodes()


def generate(rng: random.Random, size: int, constructs: tuple[str, ...] = _NESTING) -> Tree:
    """Return a program with `size` leaves, from a random subset of the constructs."""
    chosen = ["equal", *rng.sample(_LEAVES, rng.randint(1, len(_LEAVES)))]
    nesting = ["sequence", "gather", *rng.sample(constructs, rng.randint(1, 6))]

    def tree(size: int) -> Tree:
        if size == 1 and rng.random() < 0.8:
            return Tree(rng.choice(chosen), rng.randrange(1000))
        cuts = sorted(rng.sample(range(1, size), min(size - 1, rng.randint(1, 2))))
        parts = tuple(tree(end - start) for start, end in zip([0, *cuts], [*cuts, size], strict=True))
        return Tree(rng.choice(nesting), rng.randrange(1000), parts)

    return tree(size)


def with_habits(rng: random.Random, tree: Tree) -> Tree:
    """Return a program in which habits of ordinary Python enclose some constructs."""
    habits = rng.sample(_HABITS, rng.randint(1, len(_HABITS)))
    numbers = iter(rng.sample(range(1000), 1000))

    def visit(tree: Tree) -> Tree:
        tree = dataclasses.replace(tree, parts=tuple(map(visit, tree.parts)))
        return Tree(rng.choice(habits), next(numbers), (tree,)) if habits and rng.random() < 0.25 else tree

    return Tree("finally", next(numbers), (visit(tree),)) if rng.random() < 0.3 else visit(tree)


def _on_thread(seconds: float) -> "asyncio.Future[None]":
    """Return the future of a thread's job, as `run_in_executor` does. Virtual time decides when the job ends."""
    job = concurrent.futures.Future[None]()
    job.set_running_or_notify_cancel()

    def end() -> None:
        (thread := threading.Thread(target=job.set_result, args=[None])).start()
        thread.join()

    asyncio.get_running_loop().call_later(seconds, end, context=contextvars.Context())
    return asyncio.wrap_future(job)


@dataclasses.dataclass
class _Caller:
    function: Callable[..., Any]
    argument: list[Any]

    async def call(self, task: fdn.TaskContext) -> Any:
        return await self.function(self.argument, task)


class Interpreter:
    """One pass through a program.

    Args:
        step: The function of each step and child. It takes a list.

    Attributes:
        timers: The task of each construct that is inside a timer of asyncio, by the construct's number.
        unawaited: The tasks of the steps that no code awaits, by the steps' argument.
    """

    def __init__(self, flow: fdn.Flow, step: Callable[..., Any]) -> None:
        self.timers: dict[int, Any] = {}
        self.unawaited: dict[str, asyncio.Future[Any]] = {}
        self._flow: Any = flow
        self._function = step
        self._durations_s = itertools.cycle(TIMERS_S)
        self._seen: list[Any] = []
        self._limited = asyncio.Lock()
        self._strays: list[asyncio.Future[Any]] = []

    async def main(self, tree: Tree) -> list[Any]:
        """Return the shared list."""
        try:
            await self._caught(tree)
            return self._seen
        finally:
            for task in self._strays:
                task.cancel()

    async def _run(self, tree: Tree) -> None:
        try:
            self._seen.append([tree.number, await getattr(self, f"_{tree.kind}")(tree.number, tree.parts)])
        except asyncio.CancelledError:
            self._seen.append([tree.number, "cancelled"])
            raise

    async def _caught(self, tree: Tree) -> None:
        try:
            await self._run(tree)
        except _ERRORS as error:
            self._seen.append([tree.number, type(error).__name__])

    def _spawn(self, work: Awaitable[Any]) -> "asyncio.Future[Any]":
        self._strays.append(task := asyncio.ensure_future(work))
        return task

    async def _each(self, parts: tuple[Tree, ...], branch: Callable[[Tree], Coroutine[Any, Any, Any]]) -> None:
        await asyncio.gather(*(self._spawn(branch(it)) for it in parts))

    # -- operations of the workflow

    async def _equal(self, number: int, parts: tuple[Tree, ...]) -> Any:
        options = {"retries": 1, "backoff": 1} if number % 5 == 4 else {}
        return await self._flow.step(self._function, [], **options)

    async def _step(self, number: int, parts: tuple[Tree, ...]) -> Any:
        return await self._flow.step(self._function, self._seen)

    async def _sleep(self, number: int, parts: tuple[Tree, ...]) -> Any:
        return await self._flow.sleep(1 + number % 2)

    async def _signal(self, number: int, parts: tuple[Tree, ...]) -> Any:
        return await self._flow.signal("ab"[number % 2], timeout=None if number % 3 else 2)

    async def _update(self, number: int, parts: tuple[Tree, ...]) -> Any:
        async def handle(value: int) -> int:
            self._seen.append(value)
            if number % 2:
                await self._equal(0, ())
            return len(self._seen)

        return await self._flow.answer("u", handle)

    async def _child(self, number: int, parts: tuple[Tree, ...]) -> Any:
        return await self._flow.child("child", self._seen if number % 2 else [])

    async def _now(self, number: int, parts: tuple[Tree, ...]) -> Any:
        return (await self._flow.now()).timestamp()

    async def _yields(self, number: int, parts: tuple[Tree, ...]) -> None:
        for _ in range(number % 40):
            await asyncio.sleep(0)

    # -- habits of ordinary Python

    async def _thread(self, number: int, parts: tuple[Tree, ...]) -> None:
        """No history orders the end of a thread among the branches, so a step of its own follows it."""
        await _on_thread(_MOMENT_S / 1000)
        await self._flow.step(self._function, ["thread", number])
        await self._run(parts[0])

    async def _scope(self, number: int, parts: tuple[Tree, ...]) -> None:
        import anyio

        async with self._limited:  # a replay begins each pending timer anew, so two could end in either order
            with contextlib.suppress(TimeoutError), (anyio.fail_after, anyio.move_on_after)[number % 2](_MOMENT_S):
                self._seen.append(await self._flow.step(self._function, ["scope", number]))
        await self._run(parts[0])

    async def _tenacity(self, number: int, parts: tuple[Tree, ...]) -> None:
        import tenacity

        pauses: Any = {"sleep": self._flow.sleep, "wait": tenacity.wait_fixed(1)} if number % 2 else {}
        async for attempt in tenacity.AsyncRetrying(stop=tenacity.stop_after_attempt(2), reraise=True, **pauses):
            with attempt:
                if await self._equal(0, ()) % 2:
                    raise fdn.Conflict("odd")
        await self._run(parts[0])

    async def _finally(self, number: int, parts: tuple[Tree, ...]) -> None:
        try:
            await self._run(parts[0])
        finally:
            await self._flow.step(self._function, ["finally", number])

    async def _bare_except(self, number: int, parts: tuple[Tree, ...]) -> None:
        while True:
            try:
                await self._flow.step(self._function, ["bare", number])
                break
            except:  # noqa: E722
                self._seen.append(number)
        await self._run(parts[0])

    @contextlib.contextmanager
    def _timed(self, number: int) -> Iterator[int]:
        self.timers[number] = asyncio.current_task()
        try:
            yield next(self._durations_s)
        except TimeoutError:
            self._seen.append([number, "expired"])
        finally:
            del self.timers[number]

    async def _limit(self, number: int, parts: tuple[Tree, ...]) -> None:
        with self._timed(number) as seconds:
            if number % 2:
                await asyncio.wait_for(self._run(parts[0]), seconds)
            else:
                async with asyncio.timeout(seconds):
                    await self._run(parts[0])

    async def _pause(self, number: int, parts: tuple[Tree, ...]) -> None:
        with self._timed(number) as seconds:
            await (asyncio.sleep(seconds) if number % 2 else asyncio.wait_for(self._flow.signal("never"), seconds))
        await self._run(parts[0])

    async def _unawaited(self, number: int, parts: tuple[Tree, ...]) -> None:
        argument = ["unawaited", number]
        self.unawaited[repr(argument)] = asyncio.ensure_future(self._flow.step(self._function, argument))
        await self._run(parts[0])

    async def _captured(self, number: int, parts: tuple[Tree, ...]) -> None:
        """Call a step whose argument hides in an object or in a closure."""
        caller = _Caller(self._function, ["captured", number])

        async def call(task: fdn.TaskContext) -> Any:
            return await caller.call(task)

        self._seen.append(await self._flow.step(call if number % 2 else caller.call))
        await self._run(parts[0])

    # -- constructs of asyncio and Python

    async def _sequence(self, number: int, parts: tuple[Tree, ...]) -> None:
        for part in parts:
            await self._run(part)

    async def _catch(self, number: int, parts: tuple[Tree, ...]) -> None:
        for part in parts:
            await self._caught(part)

    async def _branch(self, number: int, parts: tuple[Tree, ...]) -> None:
        await self._run(parts[0])
        await self._sequence(number, parts[1:][:: 1 if len(self._seen) % 2 else -1])

    async def _gather(self, number: int, parts: tuple[Tree, ...]) -> None:
        await asyncio.gather(*(self._spawn(self._run(it)) for it in parts), return_exceptions=number % 2 == 0)

    async def _group(self, number: int, parts: tuple[Tree, ...]) -> None:
        async with asyncio.TaskGroup() as group:
            for part in parts[1:]:
                group.create_task(self._run(part))
            await self._run(parts[0])

    async def _race(self, number: int, parts: tuple[Tree, ...]) -> Any:
        return (await self._flow.race(*map(self._run, parts)))[0]

    async def _background(self, number: int, parts: tuple[Tree, ...]) -> None:
        task = self._spawn(self._catch(number, parts[1:]))
        await self._run(parts[0])
        if number % 3 == 0:
            await task
        elif number % 3 == 1:
            task.cancel()

    async def _wait(self, number: int, parts: tuple[Tree, ...]) -> None:
        tasks = {self._spawn(self._caught(it)): it.number for it in parts}
        when = asyncio.FIRST_COMPLETED if number % 2 else asyncio.ALL_COMPLETED
        done, pending = await asyncio.wait(tasks, return_when=when)
        for task in pending:
            task.cancel()
        self._seen += [tasks[it] for it in done]

    async def _as_completed(self, number: int, parts: tuple[Tree, ...]) -> None:
        branches = map(self._caught, parts)
        for ending in asyncio.as_completed([*branches] if number % 2 else branches):
            await ending
            self._seen.append(number)

    async def _queue(self, number: int, parts: tuple[Tree, ...]) -> None:
        queue = asyncio.Queue[Tree | None](1 + number % 2)

        async def work() -> None:
            while True:
                if (part := await queue.get()) is not None:
                    await self._caught(part)
                    await self._caught(Tree("equal", 0))
                queue.task_done()

        workers = [self._spawn(work()) for _ in range(2)]
        for part in parts:
            for row in (part, *[None] * (number % 50)):
                await queue.put(row)
        await queue.join()
        for worker in workers:
            worker.cancel()

    async def _event(self, number: int, parts: tuple[Tree, ...]) -> None:
        event = asyncio.Event()

        async def branch(part: Tree) -> None:
            if part is not parts[0]:
                await event.wait()
            await self._caught(part)
            event.set()

        await self._each(parts, branch)

    async def _guarded(self, guard: asyncio.Lock | asyncio.Semaphore, parts: tuple[Tree, ...]) -> None:
        async def branch(part: Tree) -> None:
            async with guard:
                await self._run(part)

        await self._each(parts, branch)

    async def _lock(self, number: int, parts: tuple[Tree, ...]) -> None:
        await self._guarded(asyncio.Lock(), parts)

    async def _semaphore(self, number: int, parts: tuple[Tree, ...]) -> None:
        await self._guarded(asyncio.Semaphore(2), parts)

    async def _condition(self, number: int, parts: tuple[Tree, ...]) -> None:
        condition, ended = asyncio.Condition(), list[int]()

        async def branch(part: Tree) -> None:
            await self._caught(part)
            async with condition:
                ended.append(part.number)
                condition.notify_all()
                await condition.wait_for(lambda: len(ended) == len(parts))
            self._seen.append(part.number)

        await self._each(parts, branch)

    async def _generator(self, number: int, parts: tuple[Tree, ...]) -> None:
        async def results() -> AsyncIterator[Tree]:
            try:
                for part in parts:
                    await self._run(part)
                    yield part
            finally:
                self._seen.append(number)

        async for part in results():
            if number % 2 and part is parts[-1]:
                break  # the loop closes the generator

    async def _recursion(self, number: int, parts: tuple[Tree, ...]) -> None:
        async def descend(depth: int) -> None:
            if not depth:
                await self._sequence(number, parts)
            elif number % 2:
                await asyncio.gather(descend(depth - 1))
            else:
                async with asyncio.TaskGroup() as group:
                    group.create_task(descend(depth - 1))

        with contextlib.suppress(*_ERRORS):
            await descend(number % 16)
