import msgspec
import pytest

from fdn.topologies.client_server.messages import (
    Attach,
    Attached,
    AttachRefused,
    Detach,
    Detached,
    Message,
    is_valid_endpoints,
)

encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(Message).decode
MESSAGES = [Attach(1, {"gossip": "tcp://a:1"}), Attached(2), AttachRefused(3), Detach(4), Detached(5)]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda it: type(it).__name__)
def test_messages_round_trip(message):
    assert decode(encode(message)) == message


@pytest.mark.parametrize("data", [b"", b"\xc1", encode(Attached(1))[:-1], msgspec.msgpack.encode(["Stay", 1])])
def test_other_bytes_are_no_message(data):
    with pytest.raises(msgspec.MsgspecError):
        decode(data)


def test_fields_appended_by_a_later_version_are_ignored():
    assert decode(msgspec.msgpack.encode(["Attached", 7, "news"])) == Attached(7)


def test_endpoints_have_bounds():
    assert is_valid_endpoints({"gossip": "x" * 2000})
    assert not is_valid_endpoints({"gossip": "x" * 2048})
    assert not is_valid_endpoints({str(number): "" for number in range(17)})
