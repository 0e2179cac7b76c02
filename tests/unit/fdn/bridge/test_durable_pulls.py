"""A durable PULL takes a new window only while that helps, and only up to its limit."""

import itertools
from types import SimpleNamespace

import pytest

from fdn.bridge.durable_pulls import DurableMember
from fdn.scopes.background import done_within
from fdn.testing import virtual

WINDOW = 256


class Socket:
    """A socket with two connections, whose count of sent events grows by `step` at each look."""

    queued = 0

    def __init__(self, step):
        self.connections = {1: 0.0, 2: 0.0}
        self._counts = itertools.count(0, step)

    @property
    def sent(self):
        return next(self._counts)


@pytest.mark.parametrize(
    ("changes", "is_jammed"),
    [
        ({}, True),
        ({"held": 2 * 512 - WINDOW}, True),
        ({"held": 2 * 512 - WINDOW + 1}, False),
        ({"in_window": WINDOW - 1}, False),
        ({"step": 1}, False),
        ({"has_idle": False}, False),
    ],
    ids=str,
)
@virtual
async def test_a_full_window_without_progress_is_jammed_beside_an_idle_pull_below_the_limit(changes, is_jammed):
    state = SimpleNamespace(**{"held": WINDOW, "in_window": WINDOW, "step": 0, "has_idle": True} | changes)
    member = object.__new__(DurableMember)
    member._socket = Socket(state.step)
    member._handover = SimpleNamespace(has_idle_connection=lambda: state.has_idle)
    member._handlers, member._window = set(range(state.held)), set(range(state.in_window))
    assert await done_within(60, member._until_jammed(WINDOW)) == is_jammed
