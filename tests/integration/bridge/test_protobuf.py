"""A Protobuf message travels as its own bytes, which plain ZeroMQ programs read and write behind the bridge."""

import pytest

import fdn
from fdn.testing import eventually
from tests.integration.bridge.linking import PATIENCE_S

messages = pytest.importorskip("google.protobuf.descriptor_pb2")
File = messages.FileDescriptorProto


@pytest.mark.parametrize("message", [File(), File(name="a", message_type=[{"name": "B"}]), File(name="a" * 100_000)])
def test_a_plain_program_calls_and_subscribes_with_the_bytes_of_a_message(client, link, message):
    def name(file: File) -> File:
        return File(package=file.name)

    with client.serve("name", name):
        caller = link("req call=name").program()
        caller.send(message.SerializeToString())
        assert File.FromString(caller.recv()) == File(package=message.name)
        caller.send(b"\xff")
        assert caller.recv().startswith(b"fdn.error bad_request")
        assert client.call("name", message) == File(package=message.name)
        with pytest.raises(fdn.BadRequest, match=r"got one of 'protobuf:google\.protobuf\.EnumOptions'"):
            client.call("name", messages.EnumOptions())

    reader = link("pull subscribe=files queue=readers").program()
    eventually("the bridge has subscribed", lambda: client.publish("files", message) or reader.poll(200), PATIENCE_S)
    assert File.FromString(reader.recv_multipart()[-1]) == message
