"""The bytes of overlays. They are an interface between versions: never change one, only add."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fdn.topologies import client_server
from fdn.topologies.errors import RemoteProtocolError
from fdn.topologies.hyparview.messages import Join, Peer
from fdn.topologies.identity import NodeId
from fdn.topologies.overlay import OverlayMessage
from fdn.topologies.switching.messages import (
    VERSION,
    AnnounceDecision,
    DecisionAck,
    Layer,
    LayerEnvelope,
    PrepareSwitch,
    SwitchReady,
    TopologyDecision,
    decode,
    encode,
)

A, B = NodeId("a"), NodeId("b")
LAYER = Layer(2, A, "hyparview")
SETTLED = TopologyDecision(2, A, LAYER)
MESSAGES = {
    "01 95 a7Prepare 93 02 a1a a9hyparview a1a 01 c3": PrepareSwitch(LAYER, A, 1, True),
    "01 94 a5Ready 93 02 a1a a9hyparview 91 a1b a0": SwitchReady(LAYER, (B,)),
    "01 94 a6Settle 93 02 a1a 93 02 a1a a9hyparview 00 c2": AnnounceDecision(SETTLED),
    "01 92 a6Agreed 93 02 a1a 93 02 a1a a9hyparview": DecisionAck(SETTLED),
    "01 93 a4Said 93 02 a1a a9hyparview 93 a4Join 07 93 a1b 92 01 00 80": LayerEnvelope(
        LAYER, Join(7, Peer(B, (1, 0), {}))
    ),
}


def packed(notation: str) -> bytes:
    """`a7Prepare` is the octet a7, then the text."""
    out = b"\x92"
    for word in notation.split():
        out += bytes.fromhex(word[:2]) + word[2:].encode()
    return out


@pytest.mark.parametrize("notation", MESSAGES)
def test_golden_bytes(notation: str):
    message = MESSAGES[notation]
    assert encode(message) == packed(notation)
    assert decode(packed(notation)) == message


def test_messages_of_every_overlay_travel():
    attach = client_server.messages.Attach(3, {"gossip": "tcp://b:1"})
    assert decode(encode(LayerEnvelope(LAYER, attach))) == LayerEnvelope(LAYER, attach)


def test_other_versions_and_nonsense_are_refused():
    with pytest.raises(RemoteProtocolError, match=f"version 2; this node speaks version {VERSION}"):
        decode(msgspec.msgpack.encode((2, "anything")))
    with pytest.raises(RemoteProtocolError, match="no overlay message"):
        decode(b"\xc1")
    with pytest.raises(RemoteProtocolError):
        decode(msgspec.msgpack.encode((1, ["Said", [2, "a", "hyparview"], ["Unheard"]])))


def test_fields_that_a_later_version_appends_are_ignored():
    assert decode(msgspec.msgpack.encode((1, ["Agreed", [2, "a", [2, "a", "hyparview"], 5], "more"]))) == DecisionAck(
        SETTLED
    )


def test_of_two_decisions_the_later_counts_then_the_higher_leader():
    assert TopologyDecision(3, A, LAYER) > TopologyDecision(2, B, LAYER) > TopologyDecision(2, A, LAYER)


def test_an_overlay_message_knows_nothing_of_versions():
    class Later(OverlayMessage, frozen=True, tag="Later"):
        pass

    with pytest.raises(RemoteProtocolError):
        decode(encode(Later()))


@given(st.binary(max_size=200))
def test_any_bytes_are_a_message_or_refused(data: bytes):
    try:
        decode(data)
    except RemoteProtocolError:
        pass


def test_nesting_without_end_is_refused():
    with pytest.raises(RemoteProtocolError):
        decode(b"\x92\x01" + b"\x91" * 100_000)
