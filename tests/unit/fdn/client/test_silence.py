import pytest

from fdn.client.silence import silence_s
from tests.unit.fdn.client.fake_node import FakeNode
from tests.unit.fdn.client.test_wires import Hand


@pytest.mark.parametrize("channel", ["data", "events"])
def test_a_channel_without_pings_is_given_up(channel, monkeypatch):
    monkeypatch.setattr("fdn.client.wires._CHECK_INTERVAL_S", 0.01)
    node = FakeNode()  # it sends no pings
    hand = Hand(node.endpoint)
    try:
        hand.connect(channel)
        assert hand.wires.next_deadline() is not None
        monkeypatch.setattr("fdn.client.wires._PAYLOAD_SILENCE_S", 0.01)
        hand.pump_until(lambda: not hand.core.connection.links[channel].ready)
    finally:
        hand.wires.close()
        node.close()


def test_a_descriptor_that_is_no_connection_is_not_silent(tmp_path):
    with (tmp_path / "file").open("w") as file:
        assert silence_s(file.fileno()) == silence_s(-1) == 0
