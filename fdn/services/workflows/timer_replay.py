"""Recording and replay of the asyncio timers in a workflow's code, so that a timeout acts alike in each replay.

A timer of the application's *own* code becomes an entry of the history when the workflow waits, or runs a slow step.
The leader then ends it, like a sleep, and in order with the signals.

Any other timer fires in memory. It is stored with its position among the outcomes, and a replay fires it at that
position, without waiting. So is the cancellation of a step, unless an outcome caused it. The step therefore stays
cancelled in a replay, even if a thread or an unrecognised timer cancelled it.
"""

import asyncio
import contextvars
import dataclasses
import itertools
import math
from collections.abc import Callable, Container
from typing import Any, Final

import msgspec

from fdn.services.tasks.decisions.workflow_retries import FIRED, TIMER
from fdn.services.tasks.records import FIRED_TIMERS_MAX, NEVER, StepRow
from fdn.services.workflows.history_cursor import FlowCursor

__all__ = ("OnOwn", "ReplayedTimers", "Timer")

_CANCELLED: Final = "cancelled "  # the prefix that marks a step's key among the stored timers
_OVERRIDDEN: Final = -1  # the position of a cancellation that changed code has overridden
_SLACK: Final = 0.1  # the tolerance for one timer's delay between two passes, both in seconds and as a fraction
_SHORT_S: Final = 1.0  # a timer of up to this delay is not worth an entry
_FIRED_MAX: Final = 1000  # timers in one entry
_Fired = dict[str, tuple[int, float]]
OnOwn = Callable[[tuple[StepRow, "asyncio.Future[None]"] | None], object]
_decode_fired = msgspec.msgpack.Decoder(_Fired).decode


@dataclasses.dataclass(eq=False, slots=True)
class Timer:
    """One timer that the code has set. `call` is its function with the arguments."""

    key: str
    slot: str  # identifies an own timer among the entries; empty for a library's timer
    delay_s: float
    due_at: float  # on the loop's clock
    call: tuple[Any, ...]
    context: contextvars.Context
    task: "asyncio.Task[Any] | None"
    is_in_handler: bool
    handle: asyncio.TimerHandle = dataclasses.field(init=False)
    turn: "asyncio.Future[None] | None" = None  # set once the timer has an entry

    @property
    def is_sleep(self) -> bool:
        return getattr(self.call[0], "__module__", "") == "asyncio.futures"


class ReplayedTimers:
    """The asyncio timers of one pass.

    A timer's key consists of its family, the sequence number of the last outcome before it was set, and its ordinal
    since that outcome. Each family has its own counter, so that support for another family changes no stored key.
    Entries count only the own timers, because a library may set other timers in each pass.

    Args:
        history: Holds the stored timers.
        wake: Wakes the scheduler.
        on_own: Called for each own timer that is set. It gets the timer's entry, if any, and a future to resolve in the
            turn of that entry.

    Attributes:
        cancelled: The last sequence number before the cancellation of each step, by the step's key.
        unsent: The timers that the leader must store before the next effect. See `WorkflowRow.timers`.
        is_held: While it is set, no timer fires because of the clock.
    """

    def __init__(
        self,
        history: FlowCursor,
        wake: Callable[[], None],
        on_own: OnOwn,
    ) -> None:
        self._history = history
        self._wake: Callable[[], None] | None = wake
        self._on_own: OnOwn = on_own
        self._entries: dict[str, list[StepRow]] = {}  # by slot
        fired = dict(history.head.timers)
        for entry in history.timers:
            if entry.key.startswith(FIRED):
                fired |= _decode_fired(entry.packed)
            else:
                self._entries.setdefault(entry.key.rpartition(":")[0], []).append(entry)
        # By key: the order of storing, the last sequence number before the timer fired, and its delay.
        self._stored = {key: (index, *it) for index, (key, it) in enumerate(fired.items())}
        self.cancelled = {
            key.removeprefix(_CANCELLED): it[1] for key, it in self._stored.items() if key.startswith(_CANCELLED)
        }
        self._count = len(fired)  # the stored timers, without `unsent`
        self._counters: dict[str, tuple[int, int]] = {}
        self._pending: dict[Timer, None] = {}  # may hold cancelled timers
        self._sweep_at = FIRED_TIMERS_MAX  # the size of `_pending` at which `arm` drops those
        # The armed timers that have fired in an earlier pass, each with its value from `_stored`.
        self._replayed: dict[Timer, tuple[int, int, float]] = {}
        self._expired: list[Timer] = []
        self._overdue: list[Timer] = []  # their time has passed, and the leader has yet to end their entries
        self.unsent: _Fired = {}
        self.is_held = False

    @property
    def has_work(self) -> bool:
        """Whether `fire_next` may find a timer."""
        return bool(self._replayed or self._expired)

    @property
    def has_expired(self) -> bool:
        """Whether the time of a timer has passed, and it has yet to fire."""
        return bool(self._expired)

    @property
    def is_backlogged(self) -> bool:
        """Whether the fired timers must be stored, even if no effect follows."""
        return len(self.unsent) >= _FIRED_MAX

    def arm(
        self,
        set_timer: Callable[..., asyncio.TimerHandle],
        family: str,
        delay_s: float,
        call: tuple[Any, ...],
        context: contextvars.Context,
        *,
        is_own: bool,
        is_in_handler: bool,
    ) -> asyncio.TimerHandle:
        """Set a timer that runs `call`, a function and its arguments, in the timer's turn. Return the timer's handle.

        `set_timer` sets the real timer on the event loop.
        """
        now = asyncio.get_running_loop().time()
        timer = Timer(
            key=self._next_key(family),
            slot=self._next_key(TIMER) if is_own else "",
            delay_s=delay_s,
            due_at=now + delay_s,
            call=call,
            context=context,
            task=asyncio.current_task(),
            is_in_handler=is_in_handler,
        )
        timer.handle = set_timer(self._on_expired, timer, context=context)
        if len(self._pending) >= self._sweep_at:
            self._sweep_at = FIRED_TIMERS_MAX + 2 * len(self.pending())
        self._pending[timer] = None
        if (stored := self._stored.get(timer.key)) is not None and _is_close(stored[2], delay_s):
            self._replayed[timer] = stored
        elif is_own and (entry := self._entry_of(timer)) is not None:
            timer.due_at = now + entry.due_at - self._history.now
            self.attach(entry, timer)
        elif is_own:
            self._on_own(None)
        return timer.handle

    def pending(self) -> list[Timer]:
        """Return the timers that have neither fired nor been cancelled. End the waits of the cancelled ones."""
        for timer in [it for it in self._pending if it.handle.cancelled()]:
            del self._pending[timer]
            if timer.turn is not None:
                timer.turn.cancel()
        return [*self._pending]

    def in_memory(self, branches: Container[object]) -> list[Timer]:
        """Return the pending timers without an entry that the own code, or a task in `branches`, has set."""
        return [it for it in self.pending() if it.turn is None and (it.slot or it.task in branches)]

    def new_entries(self) -> list[tuple[StepRow, Timer]]:
        """Return an entry for each own timer that should have one. Call `attach` once it is stored."""
        now = asyncio.get_running_loop().time()
        found = []
        for timer in self.in_memory(()):
            if timer.delay_s > _SHORT_S and timer not in self._replayed and now < timer.due_at:
                entry = StepRow(
                    f"{timer.slot}:{timer.delay_s:g}", "sleep", "timer", due_at=min(timer.due_at - now, NEVER)
                )
                found.append((entry, timer))
        return found

    def attach(self, entry: StepRow, timer: Timer) -> None:
        """Let a timer fire in the turn of its stored entry, and no longer by the clock."""
        if timer in self._expired:
            self._expired.remove(timer)
        timer.turn = asyncio.get_running_loop().create_future()
        timer.turn.add_done_callback(lambda _: timer.handle.cancelled() or _fire(timer), context=timer.context)
        self._on_own((entry, timer.turn))

    def take_unsent(self, *, may_overflow: bool) -> _Fired:
        """Return the unsent timers for the head. With `may_overflow`, leave them to `overflow` if it is full."""
        if may_overflow and self._count + len(self.unsent) > FIRED_TIMERS_MAX:
            return {}
        taken, self.unsent = self.unsent, {}
        self._count += len(taken)
        return taken

    def overflow(self) -> list[StepRow]:
        """Return entries with the unsent timers, if the head has no room for them. Each step rewrites the head."""
        if self._count + len(self.unsent) <= FIRED_TIMERS_MAX:
            return []
        entries = []
        for part in itertools.batched(self.take_unsent(may_overflow=False).items(), _FIRED_MAX, strict=False):
            key = f"{FIRED}{len(self._history.timers)}"
            entries.append(entry := StepRow(key, "sleep", "timers", "succeeded", msgspec.msgpack.encode(dict(part))))
            self._history.timers.append(entry)
        return entries

    def note_cancelled(self, key: str, last: int = _OVERRIDDEN) -> None:
        """Record that a step was cancelled after the outcome `last`. Without `last`, the step runs after all."""
        self.cancelled[key] = last
        self.unsent[_CANCELLED + key] = last, 0.0

    def is_cancelled(self, key: str) -> bool:
        """Return whether the cancellation of a step is stored."""
        return self.cancelled.get(key, _OVERRIDDEN) != _OVERRIDDEN

    def fire_next(self, last: int, upcoming: float, *, is_in_operation: bool, holds_own: bool) -> bool:
        """Fire one timer whose turn has come, and return whether there was one.

        Args:
            last: The highest sequence number that the code has received.
            upcoming: The order of the next outcome that waits for its turn, or infinity.
            is_in_operation: Whether an operation is in flight. Only then does the position of a library's timer matter.
            holds_own: Whether only a library's timer may fire, as the pause between two attempts to reach a lock.
        """
        # A stored timer has fired after the outcome `after`. It is due once the code has received that outcome. It is
        # also due if the next outcome and all entries that the code must still reach are newer.
        for timer, (_, after, _) in sorted(self._replayed.items(), key=lambda it: it[1]):
            if timer.handle.cancelled():
                del self._replayed[timer]
            elif holds_own and timer.slot:
                continue
            elif after <= last or (after < upcoming and all(after < it.sequence for it in self._history.ahead())):
                del self._replayed[timer]
                return _fire(timer)
        # A timer whose real time has passed waits until no outcome is next.
        while self._expired and upcoming == math.inf and not self.is_held:
            if (index := next((i for i, it in enumerate(self._expired) if not (holds_own and it.slot)), None)) is None:
                break
            if not (timer := self._expired.pop(index)).handle.cancelled():
                if timer.slot or (is_in_operation and self._count + len(self.unsent) < FIRED_TIMERS_MAX):
                    self.unsent[timer.key] = last, timer.delay_s
                return _fire(timer)
        return False

    def skip_sleep(self) -> bool:
        """End the earliest sleep at once, as a rehearsal does. Return whether there was one."""
        sleeps = (it for it in self.pending() if it.is_sleep and it.slot)
        return (timer := min(sleeps, key=lambda it: it.due_at, default=None)) is not None and _fire(timer)

    def close(self) -> None:
        """Let the timers fire directly from here on.

        A library's task may have set one, and may outlive the workflow.
        """
        self._wake, self._on_own = None, bool
        self._replayed.clear()
        self._pending.clear()
        for timers in (self._expired, self._overdue):
            while timers:
                self._on_expired(timers.pop(0))

    def _next_key(self, family: str) -> str:
        reached = self._history.reached
        after, count = self._counters.get(family, (0, 0))
        count = count + 1 if after == reached else 1
        self._counters[family] = reached, count
        return f"{family}{reached}:{count}"

    def _entry_of(self, timer: Timer) -> StepRow | None:
        """Return a timer's entry. Unchanged code may derive the delay from a clock; a changed delay starts afresh."""
        entries = self._entries.get(timer.slot, ())
        equal = (it for it in entries if _is_close(float(it.key.rpartition(":")[2]), timer.delay_s))
        others = (it for it in reversed(entries) if self._history.is_same_build(it.sequence))
        return next(itertools.chain((it for it in entries if not it.is_open), equal, others), None)

    def _on_expired(self, timer: Timer) -> None:
        if self._wake is None:
            if not timer.handle.cancelled():
                _fire(timer)
        elif timer.turn is not None:
            self._overdue = [*(it for it in self._overdue if not it.handle.cancelled()), timer]
        else:
            self._expired.append(timer)
            self._wake()


def _is_close(stored_s: float, delay_s: float) -> bool:
    return math.isclose(stored_s, delay_s, rel_tol=_SLACK, abs_tol=_SLACK)


def _fire(timer: Timer) -> bool:
    timer.handle.cancel()
    timer.context.copy().run(*timer.call)
    return True
