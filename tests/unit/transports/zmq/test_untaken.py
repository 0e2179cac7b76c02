"""Answers that nobody reads do not fill memory, and who reads them gets them all."""

import asyncio

import msgspec
import pytest
import zmq

from fdn.transports.channel import Channel
from fdn.transports.limits import Limits
from fdn.transports.transport import Batch
from fdn.transports.wire.batch import encode_batch
from tests.doubles.kernels import KERNELS, imitate_kernel
from tests.unit.transports.harness import Dialled, Inbox, Rig, cast, reply, scenario

MIB = 1024 * 1024
BODY = msgspec.msgpack.encode(bytes(MIB))
LIMITS = Limits(answers_bytes_max=8 * MIB, introduction_s=3600)


class Host:
    """Admits everybody."""

    def __init__(self, rig: Rig) -> None:
        self.inbox = Inbox()
        self.listener = rig.transport(LIMITS).listen(Channel.DATA, "tcp://127.0.0.1:0", self._receive)

    def _receive(self, batch: Batch) -> None:
        self.listener.admit(batch.source)
        self.inbox(batch)

    async def source(self) -> bytes:
        """Of whoever has said something."""
        await self.inbox.count(1)
        return self.inbox.entries[0].source


@pytest.fixture
def rig() -> Rig:
    return Rig("zmq")


@scenario
async def test_a_peer_that_does_not_read_is_sent_no_more(rig: Rig):
    host = Host(rig)
    with zmq.Context() as context, context.socket(zmq.DEALER) as deaf:
        deaf.linger = 0
        deaf.rcvhwm = 1
        deaf.rcvbuf = 64 * 1024
        deaf.connect(host.listener.endpoint)
        await asyncio.to_thread(deaf.send, encode_batch([cast(1)]))
        source = await host.source()
        sent = 0
        while host.listener.send(source, reply(sent, BODY)):
            sent += 1
        assert 7 <= sent < 40  # what the system has taken into its own buffers is not ours any more
        assert not host.listener.gone
        assert host.listener.send(source, reply(0))  # a word always passes


@pytest.mark.parametrize("kernel", KERNELS)
@scenario
async def test_a_peer_that_reads_gets_everything(rig: Rig, monkeypatch, kernel):
    imitate_kernel(monkeypatch, kernel)
    host = Host(rig)
    reader = Dialled(rig.transport(), host.listener.endpoint)
    reader.connection.send(cast(1))
    source = await host.source()
    for number in range(40):
        assert host.listener.send(source, reply(number, BODY))
        await reader.inbox.count(number + 1)
