"""Only finished work is acknowledged: a batch of `sim readers`, and the verdicts of its oracle."""

import contextlib
import dataclasses

import pytest

from tools.sim.readers.command import play_seeds
from tools.sim.readers.ledger import Ledger
from tools.sim.readers.parties import CLASSES
from tools.sim.readers.plan import TRIES, draw_plan


@pytest.mark.parametrize("kind", CLASSES)
def test_generated_readers_lose_nothing(kind):
    faults = play_seeds(range(8), classes=[kind])["faults"]
    assert not faults, "\n".join(faults[0]["story"])


@pytest.mark.parametrize(
    ("steps", "given_up", "verdict"),
    [
        pytest.param([0, 1, 2], [], [], id="in order"),
        pytest.param([2, "0", 0, 1, 0], [], [], id="another key, a retry and a duplicate"),
        pytest.param(["0"] * TRIES + [1, 2], [0], [], id="a dead letter"),
        pytest.param([0, 1, "2"], [], ["lost"], id="no retry"),
        pytest.param([0, 1] + ["2"] * TRIES, [], ["lost"], id="no dead letter"),
        pytest.param([0, 1] + ["2"] * (TRIES - 1), [2], ["given_up_early"], id="a try is left"),
        pytest.param(["0", 1, 0, 2], [], ["out_of_order"], id="a retry after its key's next event"),
        pytest.param([0, 1] + ["2"] * 100, [], ["hang"], id="retries without end"),
    ],
)
def test_the_oracle_judges_the_work(steps, given_up, verdict):
    """A number is the finished work of that event, and a text is its failed work."""
    ledger = Ledger(dataclasses.replace(draw_plan("durable", 0), keys=("a", "a", "b")), float)
    ledger.is_ordered = True
    for step in steps:
        with contextlib.suppress(ConnectionError), ledger.working("reader", [int(step)]):
            if isinstance(step, str):
                raise ConnectionError
    ledger.judge(given_up)
    assert [*ledger.faults] == verdict
