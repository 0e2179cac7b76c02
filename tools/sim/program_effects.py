"""The steps of generated workflows, and the oracle of `sim programs`, which sees only what these steps do."""

import asyncio
import collections
import dataclasses
import random
import re
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final

import fdn
from tools.sim.replay_programs import COMPLETE, Interpreter, Tree, generate

__all__ = ("BOOKS", "Book", "part", "pay")  # generated code uses every name


@dataclasses.dataclass
class _Effect:
    key: str
    detail: Any
    has_undo: bool
    round: int
    is_stored: bool  # False if the step may run again, and if its undo may be unknown


@dataclasses.dataclass
class Book:
    """An external provider's record of one workflow's side effects.

    Attributes:
        dead: The names of the killed nodes. They have no effects.
        round: The number of retries.
        done: The last key of each effect, by label.
        tickets: The ticket that the code has received at each place, by label and round.
        is_edited: Whether code with an added ticket has run. Later tickets prove nothing, since a rollback removes it.
        rented: The labels of the `try` blocks whose `finally` step has not run.
        owed: The labels of the steps that the code has started without awaiting them.
        findings: The violations, each prefixed with its kind.
    """

    note: Callable[..., None]
    dead: set[str]
    round: int = 0
    findings: list[str] = dataclasses.field(default_factory=list)
    tickets: dict[tuple[str, int], str] = dataclasses.field(default_factory=dict)
    is_edited: bool = False
    rented: set[str] = dataclasses.field(default_factory=set)
    owed: set[str] = dataclasses.field(default_factory=set)
    done: dict[str, str] = dataclasses.field(default_factory=dict)
    live: dict[str, _Effect] = dataclasses.field(default_factory=dict)
    undone: set[str] = dataclasses.field(default_factory=set)  # keys
    signals: dict[str, set[int]] = dataclasses.field(default_factory=lambda: collections.defaultdict(set))

    def do(self, what: str, key: str, detail: Any = 0, *, has_undo: bool = False, has_ended: bool = True) -> None:
        """Note an effect. It may come again only with its key, and only after a retry or an unstored attempt."""
        self.note(what, key[:6], detail)
        self.done[what] = key
        if key in self.undone:
            self.findings.append(f"stale_keys: {what} has the key of an effect that was undone")
        if (former := self.live.get(what)) is not None:
            is_retried = former.round < self.round
            if former.key != key and not (is_retried and former.detail != detail):
                if former.is_stored or former.detail == detail:
                    self.findings.append(f"repeated: {what} has a second key")
            elif former.is_stored and not is_retried:
                self.findings.append(f"repeated: {what} had finished")
        self.live[what] = _Effect(key, detail, has_undo, self.round, has_ended)

    def undo(self, key: str) -> None:
        """Note the undo of the effect with a key."""
        self.note("undo", key[:6])
        if key in self.undone:
            self.findings.append(f"repeated: the undo of {key[:6]} had finished")
        self.undone.add(key)
        self.live = {what: it for what, it in self.live.items() if it.key != key}

    def judge(self, state: str, guard: int | None) -> Iterator[str]:
        """Yield what is wrong with the effects of an ended workflow. `guard` is the number of its early `return`."""
        for what, effect in self.live.items() if guard is not None else ():
            if effect.has_undo and (label := re.match(r"s(\d+)", what)) and int(label[1]) > (guard or 0):
                yield f"skipped_undos: {what} is stranded behind an early return"
        if state in ("failed", "cancelled"):
            yield from (f"skipped_undos: {what} stands" for what, it in self.live.items() if it.has_undo)
        yield from (f"skipped_steps: the finally block of {it} has not run" for it in sorted(self.rented))
        if state == "succeeded" and guard is None:
            yield from (f"skipped_steps: the unawaited {it} has not run" for it in sorted(self.owed - self.done.keys()))
        for name, seen in self.signals.items() if state == "succeeded" else ():
            if missing := sorted({*range(1, max(seen))} - seen):
                yield f"lost_signals: {name} lacks {missing}"


BOOKS: Final[dict[str, Book]] = {}  # by workflow; a step has only its arguments to find its book


async def _book(run: str, node: fdn.Context, seconds: float = 0) -> Book:
    await asyncio.sleep(seconds)
    if node.node in BOOKS[run].dead:
        await asyncio.Event().wait()
    return BOOKS[run]


async def charge(run: str, what: str, detail: Any, has_undo: bool, node: fdn.Context, task: fdn.TaskContext) -> str:
    """Have an effect at the end of the step, which takes up to a second."""
    book = await _book(run, node, sum(what.encode()) % 3 / 2)
    book.do(what, task.id, getattr(detail, "count", detail), has_undo=has_undo)
    return task.id


async def charge_card(
    run: str, what: str, detail: Any, has_undo: bool, currency: str = "", *, node: fdn.Context, task: fdn.TaskContext
) -> str:
    """Be `charge` after a renaming. A retry gives the renamed call a new key."""
    book = await _book(run, node, 0.5)
    book.do(what, task.id, "renamed")
    return task.id


async def rent(run: str, what: str, node: fdn.Context) -> None:
    """Begin a `try` block."""
    (await _book(run, node)).rented.add(what)


async def release(run: str, what: str, node: fdn.Context, task: fdn.TaskContext) -> None:
    """End a `try` block, from its `finally` block."""
    book = await _book(run, node)
    book.do(f"release {what}", task.id)
    book.rented.discard(what)


async def owe(run: str, what: str, node: fdn.Context) -> None:
    """Report that the code has started `settle`."""
    (await _book(run, node)).owed.add(what)


async def settle(run: str, what: str, node: fdn.Context, task: fdn.TaskContext) -> None:
    """Have an effect, which no code awaits."""
    (await _book(run, node, 1)).do(what, task.id)


async def overrun(run: str, what: str, node: fdn.Context) -> None:
    """Take far longer than the time limit around the step."""
    (await _book(run, node, 10)).findings.append(f"late: {what} has outlasted its time limit")


def quote_now(run: str, what: str) -> str:
    """Return the label, on a thread. A kill may fall between the thread's end and the commit."""
    BOOKS[run].do(what, what, has_ended=False)
    return what


async def quote(run: str, what: str, node: fdn.Context) -> str:
    """Return the label."""
    (await _book(run, node, 0.5)).do(what, what)
    return what


def quoter(run: str, what: str) -> Callable[[fdn.Context], Awaitable[str]]:
    """Return `quote` as a closure, which captures its label inside a dict."""
    order = {"label": what}

    async def quote_order(node: fdn.Context) -> str:
        return await quote(run, order["label"], node)

    return quote_order


class Carrier:
    """Has `quote` as a method."""

    def __init__(self, run: str, what: str) -> None:
        self._run = run
        self._what = what

    async def quote(self, node: fdn.Context) -> str:
        return await quote(self._run, self._what, node)


async def accept(run: str, quotes: dict[str, str]) -> None:
    """Use the results of `quote`, which the code has collected by label."""
    BOOKS[run].findings += [f"confused: {what} has got the result of {it}" for what, it in quotes.items() if it != what]


async def hold(run: str, what: str, node: fdn.Context, task: fdn.TaskContext) -> None:
    """Have an effect at the start of a long step, which needs `undo_before`."""
    (await _book(run, node)).do(what, task.id, has_undo=True, has_ended=False)
    await asyncio.sleep(1.5)


async def decline(run: str, what: str, node: fdn.Context, task: fdn.TaskContext) -> None:
    """Have an effect whose answer gets lost, until the workflow is retried."""
    book = await _book(run, node)
    book.do(what, task.id, has_ended=False)
    if not book.round:
        raise TimeoutError


async def got(run: str, name: str, value: int, node: fdn.Context, task: fdn.TaskContext) -> None:
    """Pass on a received signal."""
    book = await _book(run, node)
    book.do(f"{name}={value}", task.id)
    book.signals[name].add(value)


async def tally(run: str, count: int) -> None:
    """Report how many signals the workflow has added up."""
    if (seen := sum(map(len, BOOKS[run].signals.values()))) != count:
        BOOKS[run].findings.append(f"lost_signals: it has received {seen}, and counted {count}")


async def mark(box: list[int]) -> None:
    """Change the argument."""
    box.append(1)


async def pay(run: str, what: str, node: fdn.Context, task: fdn.TaskContext) -> None:
    """Have an effect, as a step or as a child. As with other arguments, a retry gives a changed call a new key."""
    (await _book(run, node)).do(what, task.id, (task.name, "child" if task.submitted_at else "step"))


async def ticket(group: int, task: fdn.TaskContext) -> str:
    """Return another value for each of several equal calls."""
    return task.id


def note_ticket(run: str, what: str, value: str) -> None:
    """Note the first ticket that one place in the old code receives."""
    if not (book := BOOKS[run]).is_edited:
        book.tickets.setdefault((what, book.round), value)


async def confirm(run: str, what: str, value: str) -> None:
    """Use a ticket."""
    if (book := BOOKS[run]).tickets.get((what, book.round), value) != value:
        book.findings.append(f"repeated: {what} has got a second ticket")


class Composed(Interpreter):
    """Runs blocks of a program as the leaves of a tree of `sim replay`."""

    def __init__(self, flow: fdn.Flow, seed: int, *blocks: Callable[[], Awaitable[None]]) -> None:
        super().__init__(flow, mark)
        self.tree = generate(random.Random(seed), len(blocks), COMPLETE)
        self._blocks = dict(zip((id(it) for it in self.tree.nodes() if not it.parts), blocks, strict=True))

    async def _run(self, tree: Tree) -> None:
        if tree.parts:
            await super()._run(tree)
        elif id(tree) in self._blocks:
            await self._blocks[id(tree)]()


async def refund(key: str, node: fdn.Context) -> None:
    """Undo an effect. `undo_before` may bring a key without one."""
    await asyncio.sleep(0.5)
    for run, book in BOOKS.items():
        if key in book.undone or any(it.key == key for it in book.live.values()):
            (await _book(run, node)).undo(key)


async def part(run: str, what: str, flow: fdn.Flow) -> str:
    """Be a child that undoes its effect if it is cancelled. After its success, its parent owes the undo."""
    key = await flow.step(charge, run, what, 0, True, undo=refund)
    await flow.sleep(1)
    return key


class Payments:
    """Has a function with a common name."""

    @staticmethod
    async def create(run: str, what: str, node: fdn.Context, task: fdn.TaskContext) -> None:
        (await _book(run, node)).do(f"pay {what}", task.id)


class Screenings:
    """Has another function with that name."""

    @staticmethod
    async def create(run: str, what: str, node: fdn.Context, task: fdn.TaskContext) -> None:
        (await _book(run, node)).do(f"screen {what}", task.id)
