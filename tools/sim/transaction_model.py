"""A sequential model of transactions over a few keys, for the linearizability checker.

The keys of one model are checked together, as one, so there should be few of them, and few operations.
"""

import itertools
from collections.abc import Iterable, Sequence

from tools.sim.history import Operation
from tools.sim.linearizability import State

__all__ = ("Transactions",)


class Transactions:
    """Keys that are compared, put and read in one step.

    `txn` has as input the pair of what is expected and what is put in that case, each a map of keys to values, and as
    output the pair of whether it was so and all keys as they are afterwards. What was never put is None.

    Args:
        keys: All of them.
    """

    def __init__(self, keys: Sequence[str]) -> None:
        self._keys = tuple(keys)

    def initial(self) -> State:
        return (None,) * len(self._keys)

    def step(self, state: State, operation: Operation) -> tuple[State, ...]:
        assert isinstance(state, tuple)
        expected, puts = operation.input
        now = dict(zip(self._keys, state, strict=True))
        succeeds = all(now[key] == value for key, value in expected.items())
        if succeeds:
            now |= puts
        if operation.return_ns is not None and list(operation.output) != [succeeds, now]:
            return ()
        return (tuple(now.values()),)

    def states(self, operations: Sequence[Operation]) -> Iterable[State]:
        values = [{None} | {it.input[1][key] for it in operations if key in it.input[1]} for key in self._keys]
        return itertools.product(*(sorted(some, key=str) for some in values))
