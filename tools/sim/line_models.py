"""Sequential models of a lock, a semaphore, an election and a queue, for the linearizability checker.

A lease may expire at any time after its owner fell silent, or never. The history models this as an `expire` operation
without a reply, one per claim, invoked at the earliest possible expiry. The models have no other notion of time.

An operation's input identifies its claim, and may be any unique value. If an `acquire` or `take` had no reply, its
token or item is unknown.
"""

from collections.abc import Iterable, Sequence

from tools.sim.history import Operation
from tools.sim.linearizability import State

__all__ = ("Holders", "WorkQueue")


class Holders:
    """A lock, a semaphore or an election: an admitted claim holds it until its release or the end of its lease.

    `acquire` takes a claim, or the pair of a claim and its permits, and returns the token. `release` takes the claim,
    and returns whether it was held. `write` takes the claim, and returns whether the protected resource accepted the
    write. `observe` returns all holders, in the order of their admission.

    Args:
        size: The number of permits. If it is 1, as for locks and elections, tokens must increase.
    """

    def __init__(self, size: int = 1) -> None:
        self._size = size

    def initial(self) -> State:
        return (), 0

    def step(self, state: State, operation: Operation) -> tuple[State, ...]:
        assert isinstance(state, tuple)
        holders, highest = state
        answered = operation.return_ns is not None
        claim, permits = _claim_of(operation)
        held = any(each == claim for each, _ in holders)
        match operation.op:
            case "acquire":
                token = operation.output if answered else highest
                if held or sum(each for _, each in holders) + permits > self._size:
                    return ()
                if answered and self._size == 1 and token <= highest:
                    return ()
                return (((*holders, (claim, permits)), max(token, highest)),)
            case "release":
                return () if answered and operation.output != held else ((_without(holders, claim), highest),)
            case "expire":
                return ((_without(holders, claim), highest),)
            case "write":
                return () if answered and operation.output != held else (state,)
            case "observe":
                return () if answered and operation.output != [each for each, _ in holders] else (state,)
            case _:
                raise ValueError(f"no {operation.op!r}; expected acquire, release, expire, write or observe")

    def states(self, operations: Sequence[Operation]) -> Iterable[State]:
        if self._size > 1:
            return ()
        tokens = [0, *(operation.output for operation in operations if _is_granted(operation))]
        holders = [(), *((_claim_of(operation),) for operation in operations if operation.op == "acquire")]
        return ((holding, token) for holding in holders for token in tokens)


class WorkQueue:
    """A queue: the first unheld item is handed out, and comes back to its place if its holder falls silent.

    `push` has an item as input; `take` a claim, and the item as output; `done` the claim, and whether it still had it.
    """

    def initial(self) -> State:
        return ()

    def step(self, state: State, operation: Operation) -> tuple[State, ...]:
        assert isinstance(state, tuple)
        answered = operation.return_ns is not None
        claim = operation.input
        match operation.op:
            case "push":
                return ((*state, (claim, None)),)
            case "take":
                free = next((place for place, (_, holder) in enumerate(state) if holder is None), None)
                if free is None or (answered and operation.output != state[free][0]):
                    return ()
                return ((*state[:free], (state[free][0], claim), *state[free + 1 :]),)
            case "done":
                left = tuple(each for each in state if each[1] != claim)
                return () if answered and operation.output != (left != state) else (left,)
            case "expire":
                return (tuple((item, None if holder == claim else holder) for item, holder in state),)
            case _:
                raise ValueError(f"no {operation.op!r}; expected push, take, done or expire")

    def states(self, operations: Sequence[Operation]) -> Iterable[State]:
        return ()


def _claim_of(operation: Operation) -> tuple[State, int]:
    claim, permits = operation.input if isinstance(operation.input, list | tuple) else (operation.input, 1)
    return claim, permits


def _is_granted(operation: Operation) -> bool:
    return operation.op == "acquire" and operation.return_ns is not None


def _without(holders: tuple[tuple[State, int], ...], claim: State) -> State:
    return tuple(each for each in holders if each[0] != claim)
