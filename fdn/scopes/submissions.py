"""Holds a handler's reply or acknowledgement until the tasks that it has submitted with `delay` are stored.

`delay` cannot block on the loop of its own node, because that loop does the storing. It stores in the background, and
enters that work in the `Submissions` of the running handler, and of each *block* that works on an event or a queue's
item. Where nothing would wait for it, `delay` raises.
A lifespan's submissions hold the node's start or stop, and a streaming handler's hold its next item.

The module imports nothing heavy, so clients use it too.
"""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    import asyncio

__all__ = (
    "UNAWAITED",
    "Submissions",
    "begin_block",
    "call_confirmed",
    "confirmed",
    "get_submissions",
    "open_submissions",
    "set_submissions",
)

type _Finish = Callable[[BaseException | None], object]


class Submissions:
    """The submissions of one run. It has no constructor, because every call gets one.

    Attributes:
        unstored: The storing of each task, while it is in flight or after it has failed; as an ordered set.
        has_ended: Whether the run has ended. Work that it has left running can add nothing.
    """

    unstored: "dict[asyncio.Task[None], None] | None" = None
    has_ended = False
    _in_flight = 0

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return Submissions, ()  # an entered event may be copied to another process

    def add(self, storing: "asyncio.Task[None]") -> None:
        """Let the run wait for a submission, and fail with it."""
        if self.unstored is None:
            self.unstored = {}
            self._waiters: list[_Finish] = []
            self._loop = storing.get_loop()
        self.unstored[storing] = None
        self._in_flight += 1
        storing.add_done_callback(self._on_done)

    def discard(self, storing: "asyncio.Task[None]") -> None:
        """Forget a submission that is stored, or whose error the program has seen."""
        if self.unstored:
            self.unstored.pop(storing, None)

    @property
    def is_on_this_loop(self) -> bool:
        """Whether the running code can await `confirm`. Read it only while a submission is unstored."""
        import asyncio

        return asyncio._get_running_loop() is self._loop

    def then(self, finish: _Finish) -> None:
        """Call `finish` on the loop once no submission is in flight, with the first failure or None. Thread-safe."""
        self._loop.call_soon_threadsafe(self._notify, finish)

    async def wait(self) -> BaseException | None:
        """Wait for the submissions so far, and return the first failure or None. A cancellation stops none of them."""
        if unstored := tuple(self.unstored or ()):
            import asyncio

            await asyncio.wait(unstored)
        return next(filter(None, map(_failure_of, unstored)), None)

    async def confirm(self) -> None:
        """Do `wait`, and raise the failure."""
        if failure := await self.wait():
            raise failure

    def _on_done(self, storing: "asyncio.Task[None]") -> None:
        if _failure_of(storing) is None:
            self.discard(storing)
        self._in_flight -= 1
        if not self._in_flight:
            waiters, self._waiters = self._waiters, []
            for finish in waiters:
                self._notify(finish)

    def _notify(self, finish: _Finish) -> None:
        if self._in_flight:
            self._waiters.append(finish)
        else:
            finish(next(map(_failure_of, self.unstored or ()), None))


class _Unawaited(Submissions):
    has_ended = property(lambda _: False, lambda _, has_ended: None)

    def add(self, storing: "asyncio.Task[None]") -> None:
        pass


# All handlers of at-most-once casts and events share this object. No sender waits for them, so it holds nothing.
UNAWAITED: Final[Submissions] = _Unawaited()
_handler_var: Final = ContextVar[Submissions]("fdn_submissions")
_blocks_var: Final = ContextVar[tuple[Submissions, ...]]("fdn_blocks", default=())
get_submissions: Final = _handler_var.get
set_submissions: Final = _handler_var.set


def begin_block() -> Submissions:
    """Collect the running code's submissions, beside those of its handler, until the caller sets `has_ended`."""
    block = Submissions()
    _blocks_var.set((*(it for it in _blocks_var.get() if not it.has_ended), block))
    return block


def open_submissions() -> tuple[Submissions, ...]:
    """Return the submissions of the running handler and of its blocks."""
    return tuple(it for it in (get_submissions(None), *_blocks_var.get()) if it is not None and not it.has_ended)


async def confirmed[T](work: Awaitable[T], submissions: Submissions | None = None) -> T:
    """Await a handler's run, and then its submissions. The error of a submission replaces the run's outcome."""
    token = set_submissions(submissions := submissions or Submissions())
    try:
        result = await work
    except Exception:
        submissions.has_ended = True
        await submissions.confirm()
        raise
    finally:
        submissions.has_ended = True
        try:  # faster than `suppress`
            _handler_var.reset(token)
        except ValueError:  # the garbage collector closes a coroutine in any context
            pass
    if submissions.unstored:
        await submissions.confirm()
    return result


def call_confirmed(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Do `confirmed` for a plain `def`. Return its result, or else a coroutine for the part that must wait."""
    token = set_submissions(submissions := Submissions())
    try:
        result = function(*args, **kwargs)
    except Exception as error:
        submissions.has_ended = True
        if submissions.unstored:
            return _finished(submissions, None, error)
        raise
    finally:
        _handler_var.reset(token)
    if type(result) is CoroutineType:
        return confirmed(result, submissions)
    submissions.has_ended = True
    return _finished(submissions, result, None) if submissions.unstored else result


async def _finished(submissions: Submissions, result: Any, error: Exception | None) -> Any:
    await submissions.confirm()
    if error is not None:
        raise error
    return result


def _failure_of(storing: "asyncio.Task[None]") -> BaseException | None:
    if storing.cancelled():
        from fdn.errors import Unreachable

        return Unreachable("the node has stopped before a task of `delay` was stored", hint="repeat the request")
    return storing.exception()
