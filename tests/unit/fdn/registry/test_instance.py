from typing import Any

import pytest

from fdn.messages.offers import Offer
from fdn.registry.instance import Health, instances_of, targets_of
from fdn.runtime.membership.view import Member, NodeState


def member(**facts: Any) -> Member:
    given = {"status": "alive", "incarnation": (3, 0), "endpoints": {}, "tags": {}} | facts
    return Member(node="a-id", name="a", **given)


def test_an_instance_carries_its_node_and_revision():
    [made] = instances_of(member(), Offer("math", ("add",), "1.2", ("gpu",), {"zone": "eu"}, load=3, revision=7))
    assert (made.node, made.node_name, made.revision) == ("a-id", "a", (3, 7))
    assert (made.capabilities, made.labels, made.load) == (frozenset({"gpu"}), {"zone": "eu"}, 0.3)
    assert made.is_well


@pytest.mark.parametrize(
    ("facts", "offer", "health", "ready"),
    [
        ({}, Offer("math", health="warning"), Health.WARNING, True),
        ({}, Offer("math", health="under repair"), Health.WARNING, True),
        ({}, Offer("math", ready=False), Health.PASSING, False),
        ({"state": NodeState.STALLED}, Offer("math"), Health.CRITICAL, True),
        ({"state": NodeState.WEDGED}, Offer("math"), Health.CRITICAL, False),
        ({"state": NodeState.DRAINING}, Offer("math"), Health.PASSING, False),
    ],
)
def test_the_state_of_its_node_affects_an_instances_health(
    facts: dict[str, Any], offer: Offer, health: Health, ready: bool
):
    [made] = instances_of(member(**facts), offer)
    assert (made.health, made.ready) == (health, ready)


def test_a_peer_cannot_claim_what_is_not_possible():
    [made] = instances_of(member(), Offer("math", weight=-5, load=99))
    assert (made.weight, made.load) == (1, 1.0)


def test_which_instances_can_be_called():
    assert targets_of(*instances_of(member(), Offer("math", ("add", "sub")))) == ("math.add", "math.sub")
    assert targets_of(*instances_of(member(), Offer("who"))) == ("who",)
    assert targets_of(*instances_of(member(), Offer("db", external=True))) == ()
