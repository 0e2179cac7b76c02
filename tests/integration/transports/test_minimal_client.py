"""The client printed in the specification runs as it stands, against our listener."""

import asyncio
import re
from pathlib import Path

import msgspec
import pytest
import zmq

from fdn.transports.channel import Channel
from fdn.transports.transport import Batch, Listener
from fdn.transports.wire.batch import encode_batch
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.handshake import Hello, Identity, Role, Welcome, common_version
from tests.unit.transports.harness import Inbox, Rig, scenario

SPECIFICATION = Path(__file__).parents[3] / "docs/spec/0001-wire.md"


@pytest.fixture
def rig() -> Rig:
    return Rig("zmq")


@scenario
async def test_the_minimal_client_sends_hello_calls_and_gets_a_reply(rig: Rig):
    log = Inbox()

    def serve(batch: Batch) -> None:
        log(batch)
        listener.send(batch.source, answer(batch.envelopes[0], listener.endpoint))

    listener: Listener = rig.transport().listen(Channel.DATA, rig.fresh, serve)
    _, code = shown("python")
    assert "tcp://127.0.0.1:7400" in code
    names = await asyncio.to_thread(run, code.replace("tcp://127.0.0.1:7400", listener.endpoint))
    assert (names["kind"], names["id"], names["body"]) == (Kind.REPLY, 1, 5)
    hello, _, call = log.envelopes
    [digits] = shown("hex")
    frames = [bytes.fromhex(frame) for frame in re.sub(r"#.*", "", digits).split("\n\n")]
    assert frames == [encode_batch([envelope]) for envelope in (hello, call, answer(call, ""))]


def test_the_printed_app_is_the_app_that_the_docs_run():
    app, _ = shown("python")
    assert (SPECIFICATION.parents[2] / "tests/docs/beside/adder.py").read_text(encoding="utf-8").endswith(app)


def shown(language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", SPECIFICATION.read_text(encoding="utf-8"), re.DOTALL)


def run(code: str) -> dict[str, object]:
    names: dict[str, object] = {}
    try:
        exec(code, names)  # noqa: S102  # our own specification
    finally:
        zmq.Context.instance().destroy(linger=0)
    return names


def answer(envelope: Envelope, endpoint: str) -> Envelope:
    if envelope.kind == Kind.HELLO:
        hello = msgspec.msgpack.decode(envelope.body, type=Hello)
        assert hello.role is Role.CLIENT
        assert hello.channel == {1: Channel.COORDINATION, 2: Channel.DATA}[hello.epoch]
        version = common_version(hello.versions)
        assert version
        welcome = Welcome(version, hello.cluster, Identity("n1-0", endpoints={"data": endpoint}), hello.epoch)
        return Envelope(Kind.WELCOME, body=msgspec.Raw(msgspec.msgpack.encode(welcome)))
    request = msgspec.msgpack.decode(envelope.body)
    return Envelope(Kind.REPLY, "", envelope.id, body=msgspec.Raw(msgspec.msgpack.encode(request["a"] + request["b"])))
