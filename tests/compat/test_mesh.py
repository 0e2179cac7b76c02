"""The 2.0 functions for routing, channels and locks, on one node."""

import pytest

from fdn.foundation import OK, Channels, Coordination, Discovery, receive
from fdn.registry.instance import Instance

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
