"""Who does not say who it is does not stay, and harms nobody else."""

import asyncio
import socket
import zlib

import pytest
import zmq

from fdn.transports.channel import Channel
from fdn.transports.endpoint import Endpoint
from fdn.transports.limits import Limits
from fdn.transports.transport import Batch, EventKind
from fdn.transports.wire.batch import encode_batch
from fdn.transports.zmq.admission_control import ListenerAdmission
from fdn.transports.zmq.connection import ZmqConnection
from fdn.transports.zmq.transport import ZmqTransport
from fdn.transports.zmq.unread_limit import UnreadLimit
from tests.unit.transports.harness import Dialled, Inbox, Rig, cast, scenario

LIMITS = Limits(introduction_s=3600, strangers_max=4)
GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x00NULL" + bytes(48)
UNWELCOME = 13
FLOOD = 14


@pytest.fixture
def rig() -> Rig:
    return Rig("zmq")


class Host:
    """Admits whoever sends anything but the number 13."""

    def __init__(self, rig: Rig, endpoint: str = "") -> None:
        self.inbox = Inbox()
        transport = rig.transport(LIMITS)
        assert isinstance(transport, ZmqTransport)
        self.transport = transport
        self.listener = transport.listen(Channel.DATA, endpoint or rig.fresh, self._receive)

    def _receive(self, batch: Batch) -> None:
        if batch.envelopes[0].id != UNWELCOME:
            self.listener.admit(batch.source)
        if batch.envelopes[0].id == FLOOD:
            self.listener.count_unexpected(batch.source, LIMITS.flood_per_s + 1)
        self.inbox(batch)

    async def hears(self, dialled: Dialled, number: int) -> bytes:
        """Have it say something; returns its routing id."""
        dialled.connection.send(cast(number))
        await self.inbox.until(lambda: number in self.inbox.ids)
        return self.inbox.entries[-1].source

    def wait_out(self) -> None:
        """What an hour does."""
        door = self.listener._admission
        assert door is not None
        for _ in range(4):
            door._check_timeouts()


async def closed(dialled: Dialled) -> None:
    await dialled.events.kind(EventKind.CLOSED)


@pytest.mark.parametrize("scheme", ["tcp", "ipc"])
def test_peers_that_identify_themselves_stay_and_others_are_disconnected(scheme, tmp_path):
    @scenario
    async def run(rig: Rig) -> None:
        host = Host(rig, "" if scheme == "tcp" else f"ipc://{tmp_path}/s")
        honest, silent, unwelcome = (Dialled(rig.transport(), host.listener.endpoint) for _ in range(3))
        await host.hears(honest, 1)
        await host.hears(unwelcome, UNWELCOME)
        await silent.connected()
        host.wait_out()
        await closed(silent)
        await closed(unwelcome)
        await host.hears(honest, 2)
        assert host.listener.stats().turned_away == 2

    run(rig=Rig("zmq"))


@scenario
async def test_no_peer_is_admitted_while_too_much_is_unread(rig: Rig, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(UnreadLimit, "choose_to_close", lambda *_: [])  # else the watchdog's next look clears `is_full`
    host = Host(rig)
    first = Dialled(rig.transport(), host.listener.endpoint)
    await host.hears(first, 1)
    host.transport._unread.is_full = True
    host.transport.close_flooders({})  # as the watchdog may, at any moment
    late = Dialled(rig.transport(), host.listener.endpoint)
    await late.events.until(lambda: bool({EventKind.CLOSED, EventKind.FAILED} & {*late.events.kinds}))
    await host.hears(first, 2)
    host.transport._unread.is_full = False
    await host.hears(Dialled(rig.transport(), host.listener.endpoint), 3)


@scenario
async def test_an_admitted_peer_can_be_disconnected(rig: Rig):
    host = Host(rig)
    first, second = (Dialled(rig.transport(), host.listener.endpoint) for _ in range(2))
    source = await host.hears(first, 1)
    await host.hears(second, 2)
    host.listener.expel(source)
    host.wait_out()
    await closed(first)
    await host.hears(second, 3)


@scenario
async def test_a_peer_of_zmtp_2_stays_though_its_descriptor_is_unknown(rig: Rig):
    host = Host(rig)
    reader, writer = await asyncio.open_connection("127.0.0.1", Endpoint.parse(host.listener.endpoint).port)

    def say(number: int) -> None:
        frame = encode_batch([cast(number)])
        writer.write(bytes((0, len(frame))) + frame)

    writer.write(b"\xff" + bytes(7) + b"\x01\x7f\x01\x05\x00\x00")  # signature, revision, DEALER, no identity
    say(1)
    await host.inbox.until(lambda: 1 in host.inbox.ids)
    host.wait_out()
    say(2)
    await host.inbox.until(lambda: 2 in host.inbox.ids)
    writer.close()
    assert await reader.read()  # its greeting; and then the end


@scenario
async def test_only_the_flooding_peer_is_disconnected(rig: Rig, caplog: pytest.LogCaptureFixture):
    host = Host(rig)
    honest, flood = (Dialled(rig.transport(), host.listener.endpoint) for _ in range(2))
    await host.hears(honest, 1)
    await host.hears(flood, FLOOD)
    await closed(flood)
    await host.hears(honest, 2)
    assert "closed a connection from 127.0.0.1:" in caplog.text


@scenario
async def test_a_few_packed_frames_that_make_no_sense_are_a_flood(rig: Rig):
    host = Host(rig)
    honest, flood = (Dialled(rig.transport(), host.listener.endpoint) for _ in range(2))
    await host.hears(honest, 1)
    await flood.connected()
    assert isinstance(flood.connection, ZmqConnection)
    for _ in range(100):
        flood.connection._write(b"\x5a\x01" + (2**20).to_bytes(4, "big") + zlib.compress(bytes(2**20), 9))
    await closed(flood)
    await host.hears(honest, 2)


@scenario
async def test_of_too_many_strangers_the_longest_waiting_goes(rig: Rig):
    listening = rig.transport(LIMITS).listen(Channel.DATA, rig.fresh, print)
    port = Endpoint.parse(listening.endpoint).port
    streams = []
    for _ in range(6):
        streams.append(await asyncio.open_connection("127.0.0.1", port))
        streams[-1][1].write(GREETING)
        await streams[-1][0].readexactly(64)
    for reader, _ in streams[:2]:
        await reader.read()  # to its end
    assert not any(reader.at_eof() for reader, _ in streams[2:])
    for _, writer in streams:
        writer.close()


def test_nothing_but_connections_of_this_listener_is_closed():
    async def run() -> None:
        loop = asyncio.get_running_loop()
        with socket.create_server(("127.0.0.1", 0)) as server:
            port = server.getsockname()[1]
            near = socket.create_connection(("127.0.0.1", port))
            far, _ = server.accept()
            with near, far:
                other = ListenerAdmission(
                    loop, "tcp://127.0.0.1:1", Limits(introduction_s=1, strangers_max=1), lambda: None
                )
                ours = ListenerAdmission(
                    loop, f"tcp://127.0.0.1:{port}", Limits(introduction_s=1, strangers_max=1), lambda: None
                )
                for door, turned_away in ((other, 0), (ours, 1)):
                    door.on_event(zmq.EVENT_ACCEPTED, far.fileno())
                    door.on_event(zmq.EVENT_ACCEPTED, 1_000_000)  # one too many; and there is no such descriptor
                    assert door.rejected == turned_away
                    door.close()
                assert near.recv(1) == b""

    asyncio.run(run())


def test_a_descriptor_that_is_used_again_is_another_connection():
    async def run() -> None:
        door = ListenerAdmission(asyncio.get_running_loop(), "tcp://127.0.0.1:1", LIMITS, lambda: None)
        door.on_event(zmq.EVENT_ACCEPTED, 1_000_000)
        door.admit(b"one", 1_000_000)
        door.on_event(zmq.EVENT_DISCONNECTED, 1_000_000)
        door.on_event(zmq.EVENT_ACCEPTED, 1_000_000)
        door.admit(b"two", 1_000_000)
        door.expel(b"one")
        assert door.unidentified == 0
        door.admit(b"one", 1_000_000)  # its last words, read too late
        door.admit(b"two", 1_000_000)
        door.expel(b"one")
        assert door.unidentified == 0
        door.expel(b"two")
        assert door.unidentified == 1
        door.close()

    asyncio.run(run())
