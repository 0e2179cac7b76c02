"""One node at a time, and the next: on a virtual network and clock."""

from typing import Any

import pytest

import fdn
from fdn.client.codec import Kind, encode
from fdn.client.connection import CloseSocket, LogNotice, OpenSocket, Phase
from fdn.client.pending import Pending
from tests.unit.fdn.client.virtual import ENDPOINTS, World, welcome

REFUSED, BYE, CREDIT = 3, 4, 16


def hello_of(world: World, channel: str) -> dict[str, Any]:
    [hello] = world.sent(channel)
    assert hello.kind == Kind.HELLO
    body: dict[str, Any] = hello.body
    return body


def test_hello_and_welcome():
    world = World()
    world.core.connection.ensure_channel("coordination", world.now)
    assert world.dialled() == [("coordination", "tcp://n1:1")]
    hello = hello_of(world, "coordination")
    assert (hello["cluster"], hello["role"], hello["channel"]) == ("fdn", "client", "coordination")
    assert hello["identity"] == {"node": "client-1", "name": "a test", "tags": {"language": "python"}}
    world.hear("coordination", welcome())
    assert world.core.connection.phase is Phase.READY
    assert world.core.connection.node["name"] == "n1"


def test_other_channels_are_dialled_on_demand_at_the_welcomes_address_with_a_later_epoch():
    world = World()
    world.connect()
    epoch = world.links["coordination"].epoch
    world.core.connection.ensure_channel("data", world.now)
    world.core.connection.ensure_channel("data", world.now)
    assert world.dialled() == [("data", ENDPOINTS["data"])]
    assert hello_of(world, "data")["epoch"] > epoch
    assert world.sent("data") == []


def test_a_first_call_dials_the_usual_data_port_beside_coordination():
    world = World()
    link = world.core.connection.ensure_channel("data", world.now)
    assert world.dialled() == [("coordination", "tcp://n1:1"), ("data", "tcp://n1:3")]
    link.on_accepted(0.45, world.now)
    world.hear("data", welcome())
    assert not link.ready
    world.hear("coordination", welcome())
    assert link.ready
    assert world.dialled() == []


@pytest.mark.parametrize("outcome", ["silent", "refused", "another node"])
def test_a_wrong_guess_of_the_data_port_is_followed_by_a_dial_of_the_named_one(outcome):
    world = World()
    link = world.core.connection.ensure_channel("data", world.now)
    if outcome == "refused":
        world.lose("data")
    elif outcome == "another node":
        link.on_accepted(0.0, world.now)
        world.hear("data", welcome(node="other"))
    world.effects()
    world.hear("coordination", welcome())
    world.core.connection.ensure_channel("data", world.now)
    assert world.dialled() == [("data", ENDPOINTS["data"])]
    assert not world.core.connection.failed_rounds


def test_the_early_dial_follows_coordination_to_the_next_address_of_a_name():
    world = World()
    connection, hosts = world.core.connection, ["192.0.2.1", "192.0.2.2"]
    connection.ensure_channel("data", world.now)
    connection.on_resolved("coordination", hosts, world.now)
    world.effects()
    world.lose("coordination")
    assert world.dialled() == [("coordination", "tcp://192.0.2.2:1"), ("data", "tcp://n1:3")]
    connection.on_resolved("data", hosts, world.now)
    assert world.dialled() == [("data", "tcp://192.0.2.2:3")]


def test_a_far_seed_gets_more_than_its_share_of_the_time():
    world = World("tcp://a:1", "tcp://b:1", "tcp://c:1", timeout_s=5.0)
    world.core.connection.ensure_channel("coordination", world.now).on_accepted(0.45, world.now)
    world.pass_time(2.7)
    assert world.dialled() == [("coordination", "tcp://a:1")]
    assert "a round trip takes 0.45 s" in str(world.core.connection.failure())


def test_a_timeout_names_the_far_seed_beside_the_silent_one():
    world = World("tcp://a:1", "tcp://b:1", timeout_s=5.0)
    link = world.core.connection.ensure_channel("coordination", world.now)
    world.pass_time(2.5)
    link.on_accepted(0.45, world.now)
    error = world.core.connection.failure()
    assert "no node answers at tcp://a:1" in error.message
    assert "the handshake with tcp://b:1 is unfinished" in error.message
    assert "`timeout`" in str(error.hint)


def test_nothing_but_hello_goes_out_before_the_welcome():
    world = World()
    world.core.cast("x", b"\x01")
    world.core.connection.ensure_channel("coordination", world.now)
    world.hear("coordination", welcome())
    assert world.dialled()[-1][0] == "data", "because something waits for it"
    assert [each.kind for each in world.sent("data")] == [Kind.HELLO]
    world.hear("data", welcome(credit=(5, 5000)))
    assert [each.kind for each in world.sent("data")] == [Kind.CAST]


def test_seeds_in_turn_each_with_its_share_of_the_time():
    world = World("tcp://a:1", "tcp://b:1", timeout_s=4.0)
    world.core.connection.ensure_channel("coordination", world.now)
    assert world.dialled() == [("coordination", "tcp://a:1")]
    assert world.core.next_deadline() == world.now + 2.0
    world.pass_time(2.0)
    assert world.effects() == [CloseSocket("coordination", None), OpenSocket("coordination", "tcp://b:1")]
    world.lose("coordination")
    assert world.core.connection.phase is Phase.IDLE
    failure = world.core.connection.failure()
    assert isinstance(failure, fdn.Unreachable)
    assert "2 nodes were tried: no node answers at tcp://a:1; no node answers at tcp://b:1: the connection" in str(
        failure
    )
    assert world.core.connection.failure() is not failure, "it is raised in many threads"


@pytest.mark.parametrize(
    ("code", "error"),
    [
        ("wrong_cluster", fdn.ConfigError),
        ("no_common_version", fdn.VersionMismatch),
        ("leaving", fdn.Unreachable),
        (None, fdn.Unreachable),
    ],
)
def test_refusals(code: str | None, error: type[fdn.Error]):
    world = World()
    world.core.connection.ensure_channel("coordination", world.now)
    world.hear("coordination", (REFUSED, "", 0, 0, None, {"code": code, "reason": "because"}))
    assert type(world.core.connection.failure()) is error
    assert world.core.connection.failed_rounds == 1


@pytest.mark.parametrize("body", [None, 7, {}, {"identity": None}, {"identity": {"endpoints": {"data": "x"}}}])
def test_a_welcome_that_leaves_out_what_matters(body: Any):
    world = World()
    world.core.connection.ensure_channel("coordination", world.now)
    world.hear("coordination", (2, "", 0, 0, None, body))
    assert "without its endpoints" in str(world.core.connection.failure())


@pytest.mark.parametrize("has_next", [False, True])
@pytest.mark.parametrize("features", [None, ["bulk", "overlay", "direct"]])
def test_a_node_without_handover_is_refused_and_the_next_address_is_tried(features, has_next):
    world = World("tcp://a:1", "tcp://n1:1") if has_next else World("tcp://a:1")
    connection = world.core.connection
    connection.ensure_channel("coordination", world.now)
    *head, body = welcome()
    world.hear("coordination", (*head, body | {"features": features}))
    if has_next:
        world.hear("coordination", welcome())
        assert (connection.phase, connection.endpoint) == (Phase.READY, "tcp://n1:1")
    else:
        assert connection.phase is Phase.IDLE
        with pytest.raises(fdn.VersionMismatch, match=r"tcp://a:1 is too old.*0\.6\.0") as raised:
            raise connection.failure()
        assert "upgrade the node" in raised.value.hint


def test_an_address_that_is_none():
    world = World("nonsense")
    world.core.connection.ensure_channel("coordination", world.now)
    world.core.connection.on_invalid_address("coordination", "Invalid argument", world.now)
    with pytest.raises(fdn.ConfigError, match="'nonsense' cannot be dialled"):
        raise world.core.connection.failure()


def test_a_lost_node_is_left_for_another_at_once():
    world = World("tcp://n1:1", "tcp://n2:1")
    world.connect("data")
    world.pass_time(60)
    world.core.take_effects()
    world.lose("data")
    effects = world.effects()
    assert [effect.channel for effect in effects if isinstance(effect, CloseSocket)] == ["coordination", "data"]
    assert OpenSocket("coordination", "tcp://n2:1") in effects
    assert any(isinstance(effect, LogNotice) and effect.is_warning for effect in effects)
    world.hear("coordination", welcome())
    assert world.core.connection.connected == 2
    assert any(isinstance(effect, LogNotice) and not effect.is_warning for effect in world.effects())


def test_a_connection_that_does_not_last_is_followed_by_a_pause():
    world = World()
    world.connect()
    world.hear("coordination", (BYE, "", 0, 0, None, {"reason": "too many"}))
    world.settle()
    assert world.core.connection.phase is Phase.WAITING
    assert world.dialled() == []
    deadline = world.core.next_deadline()
    assert deadline is not None
    world.pass_time(deadline - world.now)
    assert world.dialled() == [("coordination", "tcp://n1:1")]


def test_when_nobody_is_left_it_tries_again_with_pauses_that_grow():
    world = World("tcp://a:1", rand=lambda: 1.0)
    world.connect()
    world.pass_time(100)
    world.lose("coordination")
    pauses = []
    for _ in range(8):
        world.lose("coordination")
        deadline = world.core.next_deadline()
        assert deadline is not None
        pauses.append(round(deadline - world.now, 3))
        world.pass_time(deadline - world.now)
    assert pauses == [0.05, 0.1, 0.2, 0.4, 0.8, 1.6, 2.0, 2.0]
    assert not world.core.connection.fails_fast


def test_a_node_whose_data_channel_cannot_be_reached_is_none_to_stay_with():
    world = World("tcp://n1:1", "tcp://n2:1")
    world.connect()
    world.core.connection.ensure_channel("data", world.now)
    world.pass_time(5.0)
    assert world.core.connection.phase is Phase.WAITING
    assert world.core.connection.failed_rounds == 1
    assert "no node answers at tcp://n1:3" in str(world.core.connection.failure())
    world.core.take_effects()
    world.pass_time(5.0)
    assert world.dialled() == [("coordination", "tcp://n2:1")]


def test_without_reconnecting_a_loss_is_the_end_until_somebody_wants_it():
    world = World(reconnect=False)
    world.connect()
    world.lose("coordination")
    assert world.core.connection.phase is Phase.IDLE
    assert world.core.next_deadline() is None
    assert not any(isinstance(effect, LogNotice) for effect in world.effects()), "whoever waits is told"
    world.core.connection.ensure_channel("coordination", world.now)
    assert world.dialled() == [("coordination", "tcp://n1:1")]


def test_credit_of_the_connection():
    world = World()
    world.connect("data", credit=(1, 1000))
    world.core.cast("a", b"\x01")
    assert len(world.sent("data")) == 1
    world.core.cast("b", b"\x01")
    assert world.sent("data") == []
    world.hear("data", (CREDIT, "", 0, 0, None, [world.links["data"].epoch, 2, 1000]))
    assert len(world.sent("data")) == 1


def test_goodbye_is_sent_on_admitted_connections():
    world = World()
    world.connect()
    world.core.connection.ensure_channel("data", world.now)
    world.core.take_effects()
    world.core.connection.disconnect()
    farewells = {
        effect.channel: effect.bye_frame for effect in world.effects(CloseSocket) if isinstance(effect, CloseSocket)
    }
    assert farewells["coordination"] is not None
    assert farewells["data"] is None
    assert world.core.connection.phase is Phase.IDLE


def test_frames_after_a_goodbye_are_ignored():
    world = World()
    world.connect("data")
    world.hear("data", (BYE, "", 0, 0, None, {}), welcome())
    world.settle()
    assert not world.links["data"].dialled


def test_after_a_goodbye_on_one_channel_replies_on_another_get_a_grace_period():
    world = World("tcp://n1:1", "tcp://n2:1")
    world.connect("data")
    world.pass_time(5.0)
    calls = [Pending("x", "data", number, world.now + 5.0) for number in (1, 2)]
    for call in calls:
        world.core.call(call, b"\xc0")
    world.sent("data")
    world.hear("coordination", (BYE, "", 0, 0, None, {}))
    world.settle()
    assert world.core.connection.phase is Phase.LEAVING
    world.hear("data", (Kind.REPLY, "", 1, 0, None, "in time"))
    assert world.core.next_deadline() == world.now + 0.25
    world.pass_time(0.25)
    assert calls[0].result() == encode("in time")
    assert "is stopping before it answered x" in str(calls[1].error)
    assert ("coordination", "tcp://n2:1") in world.dialled()


def test_when_the_awaited_channel_ends_too_there_is_nothing_to_wait_for():
    world = World()
    world.connect("data")
    world.pass_time(5.0)
    call = Pending("x", "data", 1, world.now + 5.0)
    world.core.call(call, b"\xc0")
    world.sent("data")
    world.hear("coordination", (BYE, "", 0, 0, None, {}))
    world.lose("data")
    assert call.over


def test_with_nothing_in_flight_a_goodbye_ends_the_connection_at_once():
    world = World("tcp://n1:1", "tcp://n2:1")
    world.connect("data")
    world.pass_time(5.0)
    world.hear("coordination", (BYE, "", 0, 0, None, {}))
    world.settle()
    assert ("coordination", "tcp://n2:1") in world.dialled()


def test_a_frame_that_was_not_taken_is_the_next_one_again_but_not_on_another_connection():
    world = World()
    world.connect("data")
    link = world.links["data"]
    world.core.cast("a", b"\x01")
    frame = link.next_frame(world.now)
    assert frame is not None
    assert not link.has_frame
    link.put_back(frame)
    assert link.has_frame
    assert link.next_frame(world.now) == frame
    link.put_back(frame)
    world.lose("data")
    assert not link.has_frame
