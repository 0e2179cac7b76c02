import random

import pytest

from fdn.topologies.hyparview.neighbor_search import NeighborSearch
from fdn.topologies.hyparview.settings import HyParViewSettings
from fdn.topologies.identity import NodeId


@pytest.fixture
def search():
    return NeighborSearch(HyParViewSettings(retry_min_s=1.0, retry_max_s=4.0, refusals_max=2), random.Random(1))


def test_pauses_grow_up_to_the_longest_while_nothing_comes_of_it(search):
    pauses = []
    for _ in range(4):
        search.back_off(100.0)
        pauses.append(search.retry_at - 100.0)
        search.tick(search.retry_at)
        assert search.retry_at is None
    for pause, longest in zip(pauses, (1.0, 2.0, 4.0, 4.0), strict=True):
        assert longest / 2 <= pause <= longest


def test_success_makes_the_next_pause_short(search):
    search.back_off(0.0)
    search.back_off(0.0)
    search.succeeded()
    search.back_off(0.0)
    assert search.retry_at <= 1.0


def test_a_round_ends_with_enough_refusals_and_the_next_begins_afresh(search):
    search.tried[NodeId("a")] = None
    search.refused()
    assert not search.is_at_refusal_limit
    search.refused()
    assert search.is_at_refusal_limit
    search.back_off(0.0)
    search.tick(0.1)
    assert search.is_at_refusal_limit  # the pause is not over
    search.tick(1.0)
    assert not search.is_at_refusal_limit
    assert not search.tried


def test_restarting_a_search_ends_its_backoff(search):
    search.delay(0.0)
    search.restart()
    assert search.retry_at is None
