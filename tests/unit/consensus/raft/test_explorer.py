"""Everything that can happen in a few steps, and that the search would see if something were wrong."""

import pytest

from fdn.consensus.raft import quorum
from fdn.consensus.raft.raft import Raft
from tests.unit.consensus.raft.explorer import explore

STATES = 500  # seconds; run the module for more


@pytest.mark.long
def test_nothing_that_can_happen_breaks_a_property():
    found = explore(STATES)
    assert not found.trace, f"{found.what}: {found.trace}"
    assert found.states >= STATES


def any_vote(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Raft, "_could_vote", lambda self, candidate, term: term >= self._state.term)


def one_is_a_majority(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quorum, "_majority", max)


@pytest.mark.parametrize("plant", [any_vote, one_is_a_majority])
def test_a_planted_bug_is_found(plant, monkeypatch: pytest.MonkeyPatch):
    plant(monkeypatch)
    found = explore(STATES)
    assert found.trace
