"""A sequential model of transactions over a few keys, for the linearizability checker.

The keys of one model are checked together, as one, so there should be few of them, and few operations.
"""

import itertools
from collections.abc import Iterable, Sequence

from tools.sim.history import Operation
from tools.sim.linearizability import State

__all__ = ("Transactions",)


class Transactions:
    """A model of keys that are compared, written and read atomically.

    The input of `txn` is a pair of maps from keys to values: the expected values, and the puts to make if they match.
    Its output is a pair too: whether they matched, and all keys' values afterwards. The initial value of a key is None.

    Args:
        keys: All keys of the model.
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
