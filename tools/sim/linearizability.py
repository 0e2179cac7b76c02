"""A linearizability checker: could each operation have happened at one instant between its call and its return?

The search is Wing and Gong's (1993) with Lowe's memoization (2017). It takes an operation that no remaining operation
must precede, continues from the resulting state, and backtracks when stuck. A pair of taken operations and state is
never explored twice, not even with additional unanswered operations. Keys are checked separately (locality: Herlihy and
Wing, 1990), which keeps each search short.

An operation without a reply may be taken at any time after its call, or never.

For a bad history, the checker finds the shortest failing window. It first finds the earliest return at which the
history fails, and then the latest call from which it fails in any prior state. Both steps are sound: operations cut off
at the end count as unanswered, and those cut off at the front are replaced by every state that they could have left.
"""

import dataclasses
from collections.abc import Hashable, Iterable, Sequence
from typing import Any, Protocol

from tools.sim.history import Operation, Outcome

__all__ = ("Model", "Register", "Verdict", "check")

State = Hashable


class Model(Protocol):
    """The sequential specification of one key."""

    def initial(self) -> State:
        """Return the state before the first operation."""

    def step(self, state: State, operation: Operation) -> tuple[State, ...]:
        """Apply one operation.

        Returns:
            The possible next states; empty if the operation's output is impossible in `state`.
        """

    def states(self, operations: Sequence[Operation]) -> Iterable[State]:
        """Return every state that these operations could leave in any order, or none if there are too many."""


class Register:
    """A register with put, get, delete and compare-and-swap.

    `put` has the value as input; `get` has it as output; `delete` has neither. `cas` has the pair of the expected and
    the new value as input, and returns whether it swapped. The initial value is None.
    """

    def initial(self) -> State:
        return None

    def step(self, state: State, operation: Operation) -> tuple[State, ...]:
        match operation.op:
            case "put":
                return (_hashable(operation.input),)
            case "delete":
                return (None,)
            case "get":
                return (state,) if operation.return_ns is None or _hashable(operation.output) == state else ()
            case "cas":
                expected, new = operation.input
                swaps = _hashable(expected) == state
                if operation.return_ns is not None and operation.output != swaps:
                    return ()
                return (_hashable(new) if swaps else state,)
            case _:
                raise ValueError(f"a register has no {operation.op!r}; expected put, get, delete or cas")

    def states(self, operations: Sequence[Operation]) -> Iterable[State]:
        found: dict[State, None] = {self.initial(): None}
        for operation in operations:
            if operation.op == "put":
                found[_hashable(operation.input)] = None
            elif operation.op == "cas":
                found[_hashable(operation.input[1])] = None
        return found


@dataclasses.dataclass(frozen=True, slots=True)
class Verdict:
    """The result of a check.

    Attributes:
        linearizable: Whether the history is linearizable; None if the search reached `steps_max`.
        key: The first key that is not linearizable, or is undecided.
        window: The shortest run of that key's operations that has no valid order.
        steps: The number of states explored.
    """

    linearizable: bool | None
    key: str | None = None
    window: tuple[Operation, ...] = ()
    steps: int = 0

    def __str__(self) -> str:
        if self.linearizable:
            return f"linearizable ({self.steps} steps)"
        if self.linearizable is None:
            return f"undecided on key {self.key!r} after {self.steps} steps; raise steps_max, or use more keys"
        lines = "\n".join(f"  {operation}" for operation in self.window)
        return f"key {self.key!r} is not linearizable; no order explains these, whatever was before:\n{lines}"


def check(operations: Iterable[Operation], model: Model | None = None, steps_max: int = 2_000_000) -> Verdict:
    """Check a history, key by key.

    Args:
        operations: In any order.
        model: Of one key; `Register` if none is given.
        steps_max: States that are tried for one key before giving up.
    """
    model = model or Register()
    keys: dict[str, list[Operation]] = {}
    for operation in operations:
        if operation.outcome is not Outcome.FAIL:
            keys.setdefault(operation.key, []).append(operation)
    steps = 0
    for key, mine in keys.items():
        mine.sort(key=lambda operation: operation.invoke_ns)
        try:
            good, tried = _search(mine, model, [model.initial()], steps_max)
            steps += tried
            if not good:
                return Verdict(False, key, _window(mine, model, steps_max), steps)
        except _TooManyError:
            return Verdict(None, key, (), steps + steps_max)
    return Verdict(True, steps=steps)


class _TooManyError(Exception):
    pass


def _search(
    operations: Sequence[Operation],
    model: Model,
    states: Iterable[State],
    steps_max: int,
    optional: frozenset[Operation] = frozenset(),
) -> tuple[bool, int]:
    """Search for a linearization. Return whether one exists from any of the states, and the steps taken.

    Args:
        operations: Sorted by the time of their call.
        model: See `check`.
        states: The possible initial states.
        steps_max: See `check`.
        optional: Operations that need not be taken although they had a reply.
    """
    count = len(operations)
    calls = [operation.invoke_ns for operation in operations]
    returns = [
        operation.return_ns if operation.return_ns is not None and operation not in optional else None
        for operation in operations
    ]
    needed = sum(1 << place for place in range(count) if returns[place] is not None)
    stack: list[tuple[int, State]] = [(0, state) for state in states]
    spent = {start: [0] for start in stack}  # the sets of taken operations, by their answered part and the state
    for steps in range(1, steps_max + 1):
        if not stack:
            return False, steps - 1
        taken, state = stack.pop()
        if taken & needed == needed:
            return True, steps
        for place in sorted(_minimal(taken, calls, returns), key=lambda it: (returns[it] is not None, -it)):
            more = taken | 1 << place
            for after in model.step(state, operations[place]):
                known = spent.setdefault((more & needed, after), [])
                if not any(it & more == it for it in known):  # fewer taken operations leave more choices
                    known.append(more)
                    stack.append((more, after))
    raise _TooManyError


def _minimal(taken: int, calls: Sequence[int], returns: Sequence[int | None]) -> list[int]:
    """Return the untaken operations that were called no later than the first return of an untaken one."""
    first = (~taken & (taken + 1)).bit_length() - 1  # all before it are taken
    earliest: int | None = None
    found = []
    for place in range(first, len(calls)):
        if earliest is not None and calls[place] > earliest:
            break
        if not taken >> place & 1:
            found.append(place)
            ends = returns[place]
            if ends is not None and (earliest is None or ends < earliest):
                earliest = ends
    return [place for place in found if earliest is None or calls[place] <= earliest]


def _window(operations: Sequence[Operation], model: Model, steps_max: int) -> tuple[Operation, ...]:
    """The shortest failing window of the operations of one key, which are not linearizable."""
    ends = sorted(operation.return_ns for operation in operations if operation.return_ns is not None)
    states = [*model.states(operations)]

    def fails_until(end: int) -> bool:
        return not _search(_until(operations, end), model, [model.initial()], steps_max)[0]

    low, high = 0, len(ends) - 1  # fails_until(ends[high])
    while low < high:
        middle = (low + high) // 2
        if fails_until(ends[middle]):
            high = middle
        else:
            low = middle + 1
    until = _until(operations, ends[high])
    starts = sorted({operation.invoke_ns for operation in until})

    def fails_from(start: int) -> bool:
        window, optional = _from(until, start)
        return not _search(window, model, states, steps_max, optional)[0]

    if not states:
        return tuple(until)
    if not fails_from(starts[0]):  # the history fails only because of its initial state
        return tuple(it for it in until if it.return_ns is not None or _has_effect(it, model, states))
    low, high = 0, len(starts) - 1  # fails_from(starts[low])
    while low < high:
        middle = (low + high + 1) // 2
        if fails_from(starts[middle]):
            low = middle
        else:
            high = middle - 1
    window = _from(until, starts[low])[0]
    return tuple(it for it in window if it.return_ns is not None or _has_effect(it, model, states))


def _has_effect(operation: Operation, model: Model, states: Iterable[State]) -> bool:
    return any(model.step(state, operation) != (state,) for state in states)


def _until(operations: Sequence[Operation], end: int) -> list[Operation]:
    """Return the history as of time `end`: operations that returned later count as unanswered."""
    return [
        operation
        if operation.return_ns is not None and operation.return_ns <= end
        else dataclasses.replace(operation, outcome=Outcome.UNKNOWN, output=None, return_ns=None)
        for operation in operations
        if operation.invoke_ns <= end
    ]


def _from(operations: Sequence[Operation], start: int) -> tuple[list[Operation], frozenset[Operation]]:
    """Return the operations still open at `start` or later, and the optional ones: those called earlier."""
    window = [operation for operation in operations if operation.return_ns is None or operation.return_ns >= start]
    return window, frozenset(operation for operation in window if operation.invoke_ns < start)


def _hashable(value: Any) -> State:
    return tuple(_hashable(part) for part in value) if isinstance(value, list) else value
