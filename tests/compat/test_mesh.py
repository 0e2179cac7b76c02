"""The 2.0 functions for routing, channels, locks and health, on one node."""

import types

import pytest

import fdn
from fdn.foundation import OK, Channels, Coordination, Discovery, Foundation, application, receive
from fdn.registry.instance import Instance
from fdn.runtime.membership.view import Standing

pytestmark = pytest.mark.usefixtures("services")
WAIT_MS = 60_000


def test_equally_good_instances_share_the_routes(node, monkeypatch):
    ranked = [Instance("svc", name, name, load=load) for name, load in {"a": 0.0, "b": 0.0, "c": 0.1}.items()]
    monkeypatch.setattr(type(node.registry), "instances", lambda *_, **__: ranked, raising=False)
    assert {Discovery.route_to_best_instance("svc").value.node for _ in range(100)} == {"a", "b"}


def test_a_second_subscription_to_a_channel_doubles_no_message():
    assert Channels.subscribe("coordination") == Channels.subscribe("coordination") == OK
    for number in range(3):
        Channels.broadcast("coordination", number).unwrap()
        assert receive(WAIT_MS) == ("channel_message", "coordination", number)


def test_releasing_what_is_no_lock_is_invalid_input():
    result = Coordination.acquire_lock("whole", timeout=WAIT_MS)
    assert Coordination.release_lock(result).error.error_type == "invalid_input"
    assert Coordination.release_lock(result[1]) == OK


@pytest.mark.parametrize(("answers", "status"), [(True, "healthy"), (False, "degraded")])
def test_health_is_degraded_if_consensus_has_no_leader_and_does_not_answer(node, monkeypatch, answers, status):
    def get(*_, **__):
        if not answers:
            raise fdn.Unreachable("no majority answers")

    voter = types.SimpleNamespace(status="alive", raft_status=Standing(cluster_id="founded", role="voter"))
    leaderless = types.SimpleNamespace(members=lambda: [voter], kv=types.SimpleNamespace(get=get))
    monkeypatch.setattr(application, "node", lambda: leaderless)
    assert Foundation.health().value["status"] == status
