from unittest import mock

import pytest

from fdn.transports.detours import STAGED, STAGING_OFFER, STRIPE_JOIN, STRIPE_OFFER, STRIPED
from fdn.transports.zmq.detour_intake import DetourIntake

TOKEN = b"t" * 16
OFFER, JOIN = bytes([STRIPE_OFFER, *TOKEN, 1]), bytes([STRIPE_JOIN, *TOKEN, 1])


@pytest.fixture
def world():
    world = mock.Mock()
    world.intake = DetourIntake(world.listener, 1, 10_000, world.take, world.hang_up)
    world.intake.admitted.add(b"main")
    world.intake.take(b"main", OFFER, (), b"key")
    return world


@pytest.mark.parametrize("mark", [STAGED, STAGING_OFFER, STRIPE_OFFER, STRIPE_JOIN, STRIPED])
def test_a_strangers_frame_goes_on_as_malformed(world, mark):
    frame = bytes([mark]) + b"u" * 16
    world.intake.take(b"stranger", frame, (), None)
    world.take.assert_called_once_with(b"stranger", frame, (), None, False)


def test_a_stripe_needs_the_token_and_the_key_and_ends_with_its_connection(world):
    world.intake.take(b"one", JOIN, (), b"other key")
    world.intake.take(b"two", JOIN.replace(b"t", b"u"), (), b"key")
    for _ in range(2):
        world.intake.take(b"three", JOIN, (), b"key")
    world.intake.forget(b"main")
    world.intake.take(b"four", JOIN[:-1] + b"\2", (), b"key")
    world.listener.admit.assert_called_once_with(b"three")
    world.listener.expel.assert_called_once_with(b"three")
    world.take.assert_not_called()


def test_a_stalled_stripe_closes_its_connection_at_the_limit(world, caplog):
    world.intake.take(b"one", JOIN, (), b"key")
    for frame in (bytes([STRIPED, 1]), bytes(6000), bytes(6000), b"behind the gap"):
        world.intake.take(b"main", frame, (), b"key")
    world.hang_up.assert_called_once_with(b"main")
    world.take.assert_not_called()
    assert "stalled stripe" in caplog.text
