"""The base of replays and rehearsals: they run a workflow's code, and give it stored outcomes in their first order."""

import asyncio
import dataclasses
import heapq
import math
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, NoReturn

from fdn.exits import contained
from fdn.failures import message_of
from fdn.services.tasks.face.definition import TaskDefinition
from fdn.services.tasks.records import FORMER, StepRow
from fdn.services.tasks.requests import NewTask
from fdn.services.workflows.calls import Call
from fdn.services.workflows.cursor import FlowCursor
from fdn.services.workflows.rest import until_rest
from fdn.services.workflows.shown import ShownState

if TYPE_CHECKING:
    from fdn.services.workflows.flow import Flow

__all__ = ("Body", "Pass", "Undo", "is_broken_code", "is_cause", "undo_key")

Body = Callable[["Pass"], Coroutine[Any, Any, Any]]  # calls the workflow's function, with arguments of its own


@dataclasses.dataclass(frozen=True, slots=True)
class Undo:
    """A compensation, and the decoder of its step's result. Without a decoder, the parameter's annotation holds."""

    step: TaskDefinition
    read: Callable[[bytes], Any] | None


class Pass:
    """One pass through a workflow's code. `Flow` calls it from the workflow's tasks.

    Attributes:
        flow: The object that the code uses, once the function has been called.
        undos: The calls that have a compensation.
        raised: The errors that stored outcomes have raised into the workflow, by key.
        working: The tasks that run a step's function now, each with whether the step has an undo.
    """

    def __init__(self, name: str, id: str, build: str, history: FlowCursor) -> None:
        self.name = name
        self.id = id
        self.build = build
        self.history = history
        self.flow: Flow | None = None
        self.undos: dict[Call, Undo] = {}
        self.raised: dict[str, BaseException] = {}
        self.working: dict[asyncio.Task[Any], bool] = {}
        self.shown = ShownState()
        self._turns: list[tuple[float, int, int, asyncio.Future[None]]] = []  # a heap
        self._turns_taken = 0
        self._body: asyncio.Task[Any] | None = None
        self._futures: set[asyncio.Future[None]] = set()
        self._stirred = asyncio.Event()
        self._restart: bytes | None = None
        self._parking = ""
        self._hint = ""
        self._is_misfit = False
        self._is_unloaded = False

    def check(self) -> None:
        """Note activity. Raise `CancelledError` after the unloading, so that a `finally` block has no effect."""
        if self._is_unloaded:
            raise asyncio.CancelledError
        self.stir()

    def stir(self, *_: object) -> None:
        """Make the driver look at the state again."""
        self._stirred.set()

    def find(self, call: Call) -> StepRow | None:
        """Return the history's entry for a call."""
        raise NotImplementedError

    async def admit(self, call: Call) -> StepRow | None:
        """Return None when a call may start, or an entry that stands for the call."""
        raise NotImplementedError

    async def wait(self, call: Call) -> StepRow:
        """Return a waiting entry when it has ended, or when its pause is over."""
        raise NotImplementedError

    async def write(self, step: StepRow, child: NewTask | None = None) -> StepRow:
        """Commit an entry that `admit` has let start, and return it as stored."""
        raise NotImplementedError

    async def turn(self, step: StepRow) -> None:
        """Return when a stored outcome is the earliest that a branch waits for.

        Equal calls in two branches differ only by occurrence, so branches must go on in the order of their first run.
        """
        if asyncio.current_task() is self._body:
            await asyncio.sleep(0)  # a branch that the body has just created reaches its first operation
            if not self._turns:
                return
        # Without `is_read`, the branches that a child's failure has cancelled may have stored later steps.
        place = math.inf if (step.kind, step.state, step.is_read) == ("child", "failed", None) else step.sequence
        await self._take_turn(place, step.sequence)

    async def linger(self, race: str) -> None:
        """Return when the losers of an undecided race may be cancelled."""

    async def stall(self) -> NoReturn:
        """Wait for the unloading."""
        await self._future()
        raise AssertionError

    async def restart(self, packed: bytes) -> NoReturn:
        """End the pass as soon as the running steps are recorded, and begin anew with these arguments."""
        self._restart = self._restart or packed
        await self.stall()

    async def park(self, reason: str, hint: str, *, is_misfit: bool = False) -> NoReturn:
        """Set the workflow aside. Only a misfit goes on by itself, on a node with other code."""
        self._set_aside(reason, hint, is_misfit=is_misfit)
        await self.stall()

    def _set_aside(self, reason: str, hint: str, *, is_misfit: bool) -> None:
        if not self._parking:
            self._parking, self._hint, self._is_misfit = reason, hint, is_misfit

    def _bug(self, error: BaseException | None) -> str:
        """Return why an error of the code says nothing about this workflow's business, or an empty text."""
        if error is None:
            return ""
        what = f"{type(error).__name__}: {message_of(error):.200}"
        if ahead := self.history.ahead():
            return f"the code raises before it reaches the {ahead[0].kind} {ahead[0].name} of its history: {what}"
        return f"the workflow's code raises {what}" if is_broken_code(error) else ""

    def _begin(self, body: Body) -> "asyncio.Task[Any]":
        async def play() -> Any:
            self.history.begin()
            return await contained(body(self))

        self._body = asyncio.ensure_future(play())
        return self._body

    async def _unload(self, *tasks: "asyncio.Task[Any]") -> None:
        self._is_unloaded = True
        for each in (*tasks, *self.working, *self._futures):
            each.cancel()
        await asyncio.gather(*tasks, *self.working, return_exceptions=True)
        # Without these cycles, the pass needs no garbage collection.
        self.flow = self._body = None
        self.history.races.forget_tasks()

    def _future(self) -> "asyncio.Future[None]":
        self.check()
        self._futures.add(future := asyncio.get_running_loop().create_future())
        future.add_done_callback(self._on_done)
        return future

    def _on_done(self, future: "asyncio.Future[None]") -> None:
        self._futures.discard(future)
        self._stirred.set()

    def _take_turn(
        self, place: float, sequence: int, future: "asyncio.Future[None] | None" = None
    ) -> "asyncio.Future[None]":
        future = future or self._future()
        self._turns_taken += 1
        heapq.heappush(self._turns, (place, sequence, self._turns_taken, future))
        return future

    async def _settle(self) -> None:
        """Let the workflow's tasks run until all of them wait, and give them the stored outcomes one by one."""
        while True:
            await until_rest(self._stirred)
            if not self._turns:
                return
            if not (turn := heapq.heappop(self._turns)[-1]).done():
                turn.set_result(None)


def undo_key(step: StepRow) -> str:
    """Return the key of the call that registers an entry's undo."""
    return step.key.split("/", 2)[2] if step.key.startswith(FORMER) else step.key


def is_cause(cause: BaseException, error: BaseException | None) -> bool:
    """Return whether `error` is `cause`, holds it, or was raised while the code handled it."""
    if isinstance(error, BaseExceptionGroup):
        return any(is_cause(cause, it) for it in error.exceptions)
    return error is not None and (error is cause or is_cause(cause, error.__context__))


def is_broken_code(error: BaseException) -> bool:
    """Return whether an error says that the code cannot run."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_broken_code, error.exceptions))
    return isinstance(error, NameError | ImportError)
