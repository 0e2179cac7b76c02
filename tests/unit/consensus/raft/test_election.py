import itertools
import math
import random

import pytest

from fdn.consensus.raft.election_timer import ElectionTimer
from fdn.consensus.raft.settings import RaftSettings

T = 0.25
SETTINGS = RaftSettings(election_timeout_s=T, stagger_s=0.01)


def timer(seed: int = 1) -> ElectionTimer:
    return ElectionTimer(SETTINGS, random.Random(seed), 0.0)


def test_timeouts_lie_in_t_to_2t_differ_and_are_drawn_anew_each_round():
    it, drawn = timer(), set()
    for _ in range(100):
        it.restart(10.0)
        assert 10 + T <= it.deadline < 10 + 2 * T
        drawn.add(it.deadline)
    assert len(drawn) == 100


@pytest.mark.parametrize("voters", [2, 3, 5])
def test_ranks_wait_in_line_without_touching(voters: int):
    ends = []
    for rank in range(voters):
        it = timer(rank)
        it.rank = rank
        draws = []
        for _ in range(50):
            it.on_leader(1.0, voters)
            draws.append(it.deadline)
        ends.append((min(draws), max(draws)))
    assert all(earlier[1] <= later[0] for earlier, later in itertools.pairwise(ends))
    assert ends[0][0] >= 1 + T
    assert ends[-1][1] < 1 + 2 * T


def test_a_rank_past_the_voters_is_the_last():
    it = timer()
    it.rank = 99
    it.on_leader(0.0, 3)
    assert it.deadline < 2 * T


def test_a_leader_is_fresh_for_one_timeout():
    it = timer()
    assert not it.has_recent_leader(0.0)
    it.on_leader(1.0, 3)
    assert it.has_recent_leader(1.0 + T * 0.99)
    assert not it.has_recent_leader(1.0 + T)


def test_a_lost_connection_brings_the_turn_forward_and_never_back():
    it = timer()
    it.rank = 2
    it.on_leader(1.0, 5)
    it.on_connection_lost(1.1)
    assert it.heard_at == -math.inf
    assert 1.1 + 0.02 <= it.deadline < 1.1 + 0.03
    before = it.deadline
    it.on_connection_lost(1.13)
    assert it.deadline == before


def test_election_retries_back_off_up_to_the_timeout_and_reset_with_a_leader():
    it = timer()
    waits = []
    for _ in range(40):
        it.retry(0.0)
        waits.append(it.deadline)
    assert 0.01 <= waits[0] < 0.02
    assert 0.02 <= waits[1] < 0.04
    assert all(T <= wait < 2 * T for wait in waits[10:])
    it.on_leader(0.0, 3)
    it.retry(0.0)
    assert it.deadline < 0.02


def test_after_a_split_vote_two_candidates_retry_further_apart_than_an_election_takes():
    took, apart = 0.03, []
    for seed in range(200):
        one, other = timer(2 * seed), timer(2 * seed + 1)
        for it in (one, other):
            it.on_split(1.0, took)
            assert 1.0 <= it.deadline <= 1.0 + 2 * T
        apart.append(abs(one.deadline - other.deadline) > took)
    assert sum(apart) > 0.7 * len(apart)


def test_a_candidate_retries_at_once_where_elections_are_quick():
    it = timer()
    it.on_split(1.0, 0.0005)
    assert it.deadline <= 1.0 + SETTINGS.stagger_s


def test_yielding_takes_a_turn_or_two_and_never_hastens_a_vote_request():
    it = timer()
    it.deadline = 5.0
    it.yield_to_other(5.0, has_sent_pre_vote=False)
    assert 5.0 + SETTINGS.stagger_s <= it.deadline < 5.0 + 2 * SETTINGS.stagger_s
    it.deadline = 6.0
    it.yield_to_other(5.0, has_sent_pre_vote=False)
    assert (it.deadline, it.yields_until) == (6.0, -math.inf)


def test_a_node_that_has_requested_votes_campaigns_after_yielding():
    it = timer()
    it.deadline = 6.0
    it.yield_to_other(5.0, has_sent_pre_vote=True)
    assert 5.0 + SETTINGS.stagger_s <= it.yields_until == it.deadline < 5.0 + 2 * SETTINGS.stagger_s
