"""What a client asks to hold something, on a virtual network and clock."""

from typing import Any

import pytest

import fdn
from fdn.client.claims import ClaimSteps
from fdn.client.codec import Kind
from tests.unit.fdn.client.virtual import Running, World


@pytest.fixture
def world() -> World:
    made = World()
    made.connect("data", "events")
    made.pass_time(5.0)
    return made


def answer(world: World, asking: Running, wanted: str, body: Any) -> dict[str, Any]:
    """Answer the question that a verb asks now; returns what it says."""
    asking.go()
    [question] = [each for each in world.sent("coordination") if each.kind == Kind.CALL]
    assert question.to == wanted
    world.hear("coordination", (Kind.REPLY, "", question.id, 0, None, body))
    asking.go()
    said: dict[str, Any] = question.body
    return said


def holding(world: World) -> ClaimSteps:
    steps = ClaimSteps(world.verbs, lambda: world.now, "me", "lock", "x", 9.0, {"shared": True})
    opening = world.run(steps.open(None))
    assert answer(world, opening, "fdn.session.open", 7)["owner"] == "me"
    opening.value()
    entering = world.run(steps.enter(20.0))
    asked = answer(world, entering, "fdn.line.enter", {"claim": 8, "token": 0, "value": b""})
    assert (asked["session"], asked["shared"]) == (7, True)
    answer(world, entering, "fdn.line.wait", {"claim": 8, "token": 0, "value": b""})
    answer(world, entering, "fdn.line.wait", {"claim": 8, "token": 8, "value": b""})
    assert entering.value()
    return steps


def test_it_waits_renews_and_gives_back(world: World):
    steps = holding(world)
    assert (steps.token, steps.state) == (8, "safe")
    keeping = world.run(steps.keep())
    keeping.go()  # a new lease needs no renewal
    world.pass_time(3.0)
    answer(world, keeping, "fdn.line.wait", {"claim": 8, "token": 8, "value": b""})
    answer(world, keeping, "fdn.session.renew", True)
    assert keeping.waits
    world.run(steps.leave(True, None))
    assert steps.state == "expired"


def test_who_is_not_heard_knows_in_time(world: World):
    steps = holding(world)
    keeping = world.run(steps.keep())
    world.sent("coordination")
    states = []
    for _ in range(10):
        states.append(str(steps.state))
        world.pass_time(1.0)
        keeping.go()
    assert states == ["safe"] * 6 + ["jeopardy"] * 3 + ["expired"]
    world.pass_time(4.0)  # the last question has no answer either
    keeping.go()
    world.pass_time(1.0)
    assert not keeping.go().waits


def test_what_was_taken_away_is_lost(world: World):
    steps = holding(world)
    keeping = world.run(steps.keep())
    noticing = world.run(steps.wait_lost(None))
    assert noticing.waits
    answer(world, keeping, "fdn.line.wait", None)
    assert not keeping.waits
    assert noticing.value() is True
    assert steps.state == "expired"


def test_a_session_that_ends_while_we_wait(world: World):
    steps = ClaimSteps(world.verbs, lambda: world.now, "me", "lock", "x", 9.0, {})
    entering = world.run(steps.enter(None))
    answer(world, entering, "fdn.line.enter", {"claim": 8, "token": 0, "value": b""})
    answer(world, entering, "fdn.line.wait", None)
    with pytest.raises(fdn.Conflict, match="the session ended during"):
        entering.value()
