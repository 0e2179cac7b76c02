import collections
import random

import pytest

from fdn.topologies.client_server.server_selection import HomeServers, rendezvous_score
from fdn.topologies.client_server.settings import ClientServerSettings
from fdn.topologies.identity import NodeId

SERVERS = [NodeId(f"s{number}") for number in range(8)]
ME = NodeId("c")
BEST = sorted(SERVERS, key=lambda server: rendezvous_score(ME, server), reverse=True)


@pytest.fixture
def homes():
    homes = HomeServers(ME, ClientServerSettings(), random.Random(1))
    for server in SERVERS:
        homes.add(server, 0.0)
    return homes


def settle(homes, now=0.0):
    for server in homes.to_attach(now):
        assert homes.on_attached(server, homes.attachment_id(server), now) == []


def test_every_server_is_the_best_for_about_as_many():
    clients = [NodeId(f"c{number}") for number in range(4000)]
    counts = collections.Counter(max(SERVERS, key=lambda server: rendezvous_score(it, server)) for it in clients)
    assert min(counts.values()) > 0.8 * 500
    assert max(counts.values()) < 1.2 * 500


def test_the_two_best_servers_are_tried_and_after_a_failure_the_next(homes):
    assert homes.to_attach(0.0) == BEST[:2]
    assert homes.to_attach(0.0) == []
    assert homes.failed(BEST[0], 0.0)
    assert homes.to_attach(0.0) == [BEST[2]]
    assert not homes.failed(BEST[5], 0.0)


def test_pauses_grow_and_a_success_makes_them_short_again(homes):
    pauses = []
    homes.to_attach(0.0)
    for server in SERVERS:
        if server != BEST[0]:
            homes.remove(server)
    now = 0.0
    for _ in range(4):
        homes.failed(BEST[0], now)
        failed_at = now
        while homes.to_attach(now) == []:
            now = homes.next_deadline(now)
        pauses.append(now - failed_at)
    for pause, most in zip(pauses, (1.0, 2.0, 4.0, 8.0), strict=True):
        assert most / 2 <= pause <= most
    homes.on_attached(BEST[0], homes.attachment_id(BEST[0]), now)
    homes.failed(BEST[0], now)
    assert homes.next_deadline(now) - now <= 1.0


def test_a_better_server_is_moved_to_later_and_the_worst_home_is_one_too_many(homes):
    homes.remove(BEST[0])
    settle(homes)
    homes.to_attach(10.0)
    homes.add(BEST[0], 10.0)
    assert homes.to_attach(10.0) == []
    assert homes.next_deadline(10.0) <= 20.0
    assert homes.to_attach(20.0) == [BEST[0]]
    assert homes.on_attached(BEST[0], homes.attachment_id(BEST[0]), 20.0) == [BEST[2]]
    assert homes.current == [BEST[1], BEST[2], BEST[0]]  # the caller says goodbye first
    homes.leave(BEST[2])
    assert homes.current == [BEST[1], BEST[0]]


def test_a_failed_server_is_tried_again_later(homes):
    settle(homes)
    homes.failed(BEST[0], 1.0)
    settle(homes, 1.0)
    assert homes.to_attach(30.0) == [BEST[0]]


def test_replies_to_other_requests_are_ignored(homes):
    homes.to_attach(0.0)
    assert homes.on_attached(BEST[0], homes.attachment_id(BEST[0]) - 1, 0.0) is None
    assert homes.on_attached(BEST[5], 1, 0.0) is None
    assert homes.current == []
    assert homes.timed_out(4.9) == []
    assert homes.timed_out(5.0) == BEST[:2]
