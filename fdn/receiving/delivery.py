"""One delivery of an at-least-once event, and the methods with which its holder settles it.

The first outcome counts, from any thread. Only the holder's word acknowledges, so every other end repeats the event.

A handler's event is settled by the handler's end, so `with event:` and `mark_failed` raise there.
"""

import enum
import functools
import threading
import weakref
from typing import TYPE_CHECKING, Any, ClassVar, Final, Self, TypeVar

from fdn.errors import BadRequest
from fdn.scopes.submissions import Submissions, begin_block, open_submissions
from fdn.values.imported_modules import imported

if TYPE_CHECKING:
    from fdn.receiving.source import EventSource

__all__ = (
    "UNHELD",
    "Delivery",
    "DeliveryInterrupted",
    "EventBatch",
    "Marks",
    "Outcome",
    "current_runner",
    "mark",
    "outcome_of",
    "valid_failure",
)

T = TypeVar("T")


class Outcome(enum.Enum):
    """The end of a delivery. A failure uses a retry, and a return does not."""

    HANDLED = enum.auto()
    FAILED = enum.auto()
    RETURNED = enum.auto()
    UNREAD = enum.auto()  # returned before the program has seen the event, so never at a cost


class DeliveryInterrupted(Exception):
    """Ends a durable delivery without an outcome, because the process that handles it is gone. It costs no retry."""

    def __init__(self, *, is_crash: bool, is_begun: bool = True) -> None:
        self.kind = "crashed" if is_crash else "interrupted" if is_begun else "unbegun"


def outcome_of(error: BaseException | None) -> Outcome:
    """Return the outcome of work that has raised `error`. A cancellation or an exit is no fault of the event."""
    if error is None:
        return Outcome.HANDLED
    return Outcome.FAILED if isinstance(error, Exception) else Outcome.RETURNED


def current_runner() -> Any:
    """Return the running task, or else the running thread."""
    asyncio = imported("asyncio")
    return (asyncio and asyncio._get_running_loop() and asyncio.current_task()) or threading.current_thread()


class Delivery:
    """The duty to settle one event. Its source refers to it weakly, so a delivery that the program drops goes back.

    Attributes:
        token: What the source needs to report the event, or to decode it again.
        number: Identifies the event in its source. Events that come again do so in this order.
        repeats: The earlier deliveries of the event by this source, of which `failures` have failed.
        holder: Returns the task or thread that has read the event, or has entered it.
        is_entered: Whether a `with` block has taken charge of the event.
        is_in_work: Whether a loop's body or a `with` block runs for the event, and is not itself the closing code.
        is_left: Whether its loop has ended without finishing the event, or the program has dropped it.
        is_unread: Whether an interrupted read has kept the event from the program.
        was_refused: Whether the reader has had an error for reading past the event.
        late_uses: Set when a loop has acknowledged the event. The loop raises once this list has an entry.
        looped: Returns the source of such an event, which counts and logs a late failure.
        is_copy: Whether this is a held event's copy, as in a process pool. It can settle nothing.
        submissions: The tasks of `delay` that must be stored before the event counts as handled or failed.
        confirming: Those for which the event waits, after it has got its outcome.
    """

    repeats = failures = 0
    is_entered = is_in_work = is_left = is_unread = is_copy = was_refused = False
    confirming: Submissions | None = None
    submissions: tuple[Submissions, ...] = ()
    holder: "weakref.ref[Any] | None" = None
    looped: "weakref.ref[EventSource[Any]] | None" = None
    late_uses: list[None] | None = None

    def __init__(self, source: "EventSource[Any] | None", token: Any = None, number: int = 0) -> None:
        self.token = token
        self.number = number
        self._sources = [] if source is None else [source]  # `pop` is atomic, and safe in a signal handler

    def __del__(self) -> None:
        if self._sources:
            self.is_entered = False
            self.leave()

    def __reduce__(self) -> tuple[type, tuple[None], dict[str, bool]]:
        return Delivery, (None,), {"is_copy": self.is_copy or bool(self._sources)}

    @property
    def is_untouched(self) -> bool:
        """Whether the event is neither settled nor entered."""
        return bool(self._sources) and not self.is_entered

    def settle(self, outcome: Outcome, error: BaseException | None = None) -> bool:
        """End the delivery. Return False if it has ended before."""
        if self.confirming is not None:
            return False
        for submissions in self.submissions:
            if submissions.unstored and self._sources and outcome in (Outcome.HANDLED, Outcome.FAILED):
                self.confirming = submissions
                self.is_entered = True
                self.submissions = tuple(it for it in self.submissions if it is not submissions)
                submissions.then(functools.partial(self._on_stored, outcome, error))
                return True
        try:
            source = self._sources.pop()
        except IndexError:
            return False
        token, self.token = self.token, None
        source._on_settled(self, token, Outcome.UNREAD if self.is_unread else outcome, error)
        return True

    def _on_stored(self, outcome: Outcome, error: BaseException | None, failure: BaseException | None) -> None:
        self.confirming = None
        self.settle(outcome if failure is None else Outcome.FAILED, failure or error)

    def note_use(self, error: BaseException | None = None) -> None:
        """Note that the program enters, marks or fails the event. Raise `BadRequest` for a copy."""
        if self.is_copy:
            hint = "pass `event.payload` to the other process, and settle the event in the one that has read it"
            raise BadRequest("a copy of an event cannot settle it", hint=hint)
        if self.late_uses is not None:
            self.late_uses[:] = [None]
            if isinstance(error, Exception) and (source := self.looped and self.looped()):
                source._on_failed(source.pattern, error)

    def leave(self) -> None:
        """Give an untouched event back soon, unless the program still enters or marks it. Finalizers call this."""
        self.is_left, self.is_in_work = True, False
        for source in self._sources[:]:
            source._on_left(self)


# The deliveries of an event that no reader holds: that of a handler, or of a replay.
UNHELD: Final = (Delivery(None),)


def valid_failure(error: object) -> BaseException:
    """Return the argument of `mark_failed`, or raise `TypeError`."""
    if not isinstance(error, BaseException):
        raise TypeError(f'mark_failed takes an exception, such as ValueError("why"), and got {error!r:.100}')
    return error


def mark(deliveries: tuple[Delivery, ...], error: BaseException | None) -> None:
    """Settle deliveries as handled, or as failed with `error`. Raise `BadRequest` if a failure can have no effect."""
    if error is not None and deliveries is UNHELD:
        raise BadRequest("no reader holds this event", hint="in a handler, raise the error") from error
    own = tuple(it for it in open_submissions() if it.unstored) if deliveries else ()
    for delivery in deliveries:
        if own and delivery.token is not None:
            delivery.submissions += own
        delivery.note_use(error)
        delivery.settle(Outcome.HANDLED if error is None else Outcome.FAILED, error)
        if error is not None and delivery.late_uses is not None:
            hint = "finish the event before the loop's next step, or read with `acquire`"
            raise BadRequest("the loop has acknowledged this event already", hint=hint) from error


class Marks:
    """The explicit form of an event or a batch. It has no effect on an at-most-once event."""

    __slots__ = ()
    _deliveries: ClassVar[tuple[Delivery, ...]] = ()  # an instance's `__dict__` overrides it
    _blocks: ClassVar[tuple[Submissions, ...]] = ()  # of its `with` blocks; overridden likewise
    _is_replayed: ClassVar[bool] = False  # overridden likewise

    def __enter__(self) -> Self:
        if self._deliveries is UNHELD:
            if self._is_replayed:
                return self
            hint = "remove the `with`: a handler's return acknowledges its event, and an exception fails it"
            raise BadRequest("this event belongs to its handler, so no block can settle it", hint=hint)
        if self._deliveries:
            block = (begin_block(),)
            vars(self)["_blocks"] = self._blocks + block
            for delivery in self._deliveries:
                delivery.submissions += block
        for delivery in self._deliveries:
            delivery.is_entered = delivery.is_in_work = True
            delivery.holder = weakref.ref(current_runner())
            delivery.note_use()
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self._blocks:
            for block in vars(self).pop("_blocks"):
                block.has_ended = True
        for delivery in self._deliveries:
            delivery.note_use(error)
            delivery.settle(outcome_of(error), error)

    async def __aenter__(self) -> Self:
        return self.__enter__()

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        try:
            for block in self._blocks if outcome_of(error) is not Outcome.RETURNED else ():
                await block.confirm()
        except BaseException as failure:
            self.__exit__(type(failure), failure, None)
            raise
        self.__exit__(kind, error, traceback)

    def mark_handled(self) -> None:
        """Acknowledge, from any task or thread. The first mark counts, or the end of a `with` block."""
        mark(self._deliveries, None)

    def mark_failed(self, error: BaseException) -> None:
        """Fail with `error`, from any task or thread, as a handler does by raising it.

        Raises:
            BadRequest: A loop has acknowledged the event already, or the event belongs to a handler.
        """
        mark(self._deliveries, valid_failure(error))


class EventBatch(list[T], Marks):
    """A list of events from `batches`. `with batch:` or a mark settles all that have no mark of their own.

    If the program fails one event of a batch, the later events of its key in that batch pass it.
    """
