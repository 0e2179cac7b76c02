"""Holds a handler's reply or acknowledgement until the tasks that it has submitted with `delay` are stored.

`delay` cannot block on the loop of its own node, because that loop does the storing. It stores in the background, and
enters that work in the `Submissions` of the running handler. Where no handler would wait for it, `delay` raises.

The module imports nothing heavy, so clients use it too.
"""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    import asyncio

__all__ = ("UNAWAITED", "Submissions", "call_confirmed", "confirmed", "get_submissions", "set_submissions")


class Submissions:
    """The submissions of one run. It has no constructor, because every call gets one.

    Attributes:
        unstored: The storing of each task, while it is in flight or after it has failed; as an ordered set.
        has_ended: Whether the run has ended. Work that it has left running can add nothing.
    """

    unstored: "dict[asyncio.Task[None], None] | None" = None
    has_ended = False

    def add(self, storing: "asyncio.Task[None]") -> None:
        """Let the run wait for a submission, and fail with it."""
        if self.unstored is None:
            self.unstored = {}
        self.unstored[storing] = None
        storing.add_done_callback(lambda _: _failure_of(storing) or self.discard(storing))

    def discard(self, storing: "asyncio.Task[None]") -> None:
        """Forget a submission that is stored, or whose error the program has seen."""
        if self.unstored:
            self.unstored.pop(storing, None)

    def then(self, finish: Callable[[BaseException | None], object]) -> None:
        """Call `finish` with the first failure or None, once no submission is in flight. Thread-safe."""
        unstored = tuple(self.unstored or ())
        if last := next((it for it in reversed(unstored) if not it.done()), None):
            last.get_loop().call_soon_threadsafe(last.add_done_callback, lambda _: self.then(finish))
        else:
            finish(next(filter(None, map(_failure_of, unstored)), None))

    async def wait(self) -> BaseException | None:
        """Return the first failure or None, once no submission is in flight. A cancellation stops none of them."""
        import asyncio

        ended: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()
        self.then(lambda failure: ended.done() or ended.set_result(failure))
        return await ended

    async def confirm(self) -> None:
        """Return when all submissions are stored, or raise the error of the first that has failed."""
        while self.unstored:  # a task of the run may add further ones meanwhile
            if failure := await self.wait():
                self.unstored.clear()
                raise failure
            self.unstored = {it: None for it in self.unstored if not it.done() or _failure_of(it)}


# The submissions of the handlers of at-most-once casts and events. No sender waits for those, so nothing is held.
UNAWAITED: Final = Submissions()
_submissions_var: Final = ContextVar[Submissions | None]("fdn_submissions", default=None)
get_submissions: Final = _submissions_var.get
set_submissions: Final = _submissions_var.set


async def confirmed[T](work: Awaitable[T], submissions: Submissions | None = None) -> T:
    """Await a handler's run, and then its submissions. The error of a submission replaces the run's outcome."""
    outer = get_submissions()
    set_submissions(submissions := submissions or Submissions())
    try:
        try:
            result = await work
        except Exception:
            await submissions.confirm()
            raise
        if submissions.unstored:
            await submissions.confirm()
        return result
    finally:
        submissions.has_ended = True
        if get_submissions() is submissions:  # the garbage collector closes a coroutine in any context
            set_submissions(outer)


def call_confirmed(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Do `confirmed` for a plain `def`. Return its result, or else a coroutine for the part that must wait."""
    outer = get_submissions()
    set_submissions(submissions := Submissions())
    try:
        result = function(*args, **kwargs)
    except Exception as error:
        if submissions.unstored:
            return _finished(submissions, None, error)
        submissions.has_ended = True
        raise
    finally:
        set_submissions(outer)
    if type(result) is CoroutineType:
        return confirmed(result, submissions)
    submissions.has_ended = True
    return _finished(submissions, result, None) if submissions.unstored else result


async def _finished(submissions: Submissions, result: Any, error: Exception | None) -> Any:
    submissions.has_ended = True
    await submissions.confirm()
    if error is not None:
        raise error
    return result


def _failure_of(storing: "asyncio.Task[None]") -> BaseException | None:
    if storing.cancelled():
        from fdn.errors import Unreachable

        return Unreachable("the node has stopped before a task of `delay` was stored", hint="repeat the request")
    return storing.exception()
