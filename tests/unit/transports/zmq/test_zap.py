"""Who gets in, on real sockets: our own connections, and bare ones that keep to no rule."""

import asyncio
from collections.abc import Coroutine, Sequence
from typing import Any

import msgspec
import zmq

from fdn.transports.channel import Channel
from fdn.transports.keys import OTHER_KEY
from fdn.transports.transport import EventKind
from fdn.transports.wire.envelope import Envelope
from fdn.transports.zmq import ZmqTransport
from fdn.transports.zmq.keypair import new_keypair
from fdn.transports.zmq.listener import ZmqListener
from fdn.transports.zmq.unread_limit import traffic
from tests.unit.transports.harness import HARD_TIMEOUT_S, Dialled, Listening


class Pair:
    """The keys of one side, and whom it knows."""

    def __init__(self) -> None:
        self.public, self.secret = new_keypair()
        self.admitted: set[bytes] = set()
        self.nodes: dict[str, list[bytes]] = {}
        self.refused: list[tuple[str, str, str]] = []
        self.heard = asyncio.Event()

    def refusal(self, key: bytes) -> str:
        return "" if key in self.admitted else "unknown"

    def listeners(self, peer: str) -> Sequence[bytes]:
        return self.nodes.get(peer, [])

    def on_refused(self, endpoint: str, who: str, reason: str) -> None:
        self.refused.append((endpoint, who, reason))
        self.heard.set()


class Rig:
    def __init__(self) -> None:
        self.here, self.there = Pair(), Pair()
        loop = asyncio.get_running_loop()
        self.transports = [ZmqTransport(loop, keys=keys) for keys in (self.here, self.there)]
        self.listening = Listening(self.transports[1], "tcp://127.0.0.1:0", Channel.DATA)
        self.there.admitted = {self.here.public}
        self.here.nodes = {"there": [self.there.public]}

    def dial(self, peer: str = "there") -> Dialled:
        return Dialled(self.transports[0], self.listening.endpoint, peer=peer)

    async def heard(self) -> list[tuple[str, str, str]]:
        await self.there.heard.wait()
        return self.there.refused

    async def close(self) -> None:
        for transport in self.transports:
            await transport.close()


def scenario(play: Any) -> None:
    async def run() -> None:
        rig = Rig()
        try:
            async with asyncio.timeout(HARD_TIMEOUT_S):
                await play(rig)
        finally:
            await rig.close()

    main: Coroutine[Any, Any, None] = run()
    asyncio.run(main)


def test_read_data_is_counted_to_the_octet():
    async def play(rig: Rig) -> None:
        dialled = await rig.dial().connected()
        for number, size in enumerate((0, 150, 190, 200, 210, 240, 300, 70_000) * 100, 1):
            dialled.connection.send_exempt(
                Envelope(5, id=number, body=msgspec.Raw(msgspec.msgpack.encode(bytes(size))))
            )
            await rig.listening.inbox.count(number)
        rig.transports[1].close_flooders(traffic())
        assert isinstance(rig.listening.listener, ZmqListener)
        [tally] = rig.listening.listener._tallies._open.values()
        assert 0 < tally.received - tally._read < 2000  # the handshake

    scenario(play)


def test_both_sides_learn_the_other_key():
    async def play(rig: Rig) -> None:
        dialled = await rig.dial().connected()
        for number in (1, 2):
            dialled.connection.send_exempt(Envelope(5, id=number))
            await rig.listening.inbox.count(number)
        assert [batch.key for batch in rig.listening.inbox.entries] == [rig.here.public] * 2
        assert rig.listening.listener.send(rig.listening.inbox.entries[0].source, Envelope(6, id=3))
        await dialled.inbox.count(1)
        assert dialled.inbox.entries[0].key == rig.there.public

    scenario(play)


def test_a_peer_with_an_unknown_key_is_notified():
    async def play(rig: Rig) -> None:
        rig.there.admitted.clear()
        denied = await rig.dial().events.kind(EventKind.DENIED)
        assert denied.detail == "it does not let our key in"
        assert await rig.heard() == [("", "127.0.0.1", "unknown")]

    scenario(play)


def test_the_keys_of_a_listener_are_tried_in_turn():
    async def play(rig: Rig) -> None:
        wrong = [new_keypair()[0] for _ in range(3)]
        rig.here.nodes["there"] = [*wrong, rig.there.public]
        dialled = rig.dial()
        dialled.connection.send_exempt(Envelope(5, id=7))
        await dialled.connected()
        assert [each.id for each in await rig.listening.inbox.count(1)] == [7]
        assert await rig.heard() == [(rig.listening.endpoint, "", OTHER_KEY)] * 3

    scenario(play)


def test_a_listener_without_the_right_key_gets_nothing():
    async def play(rig: Rig) -> None:
        rig.here.nodes["there"] = [new_keypair()[0]]
        denied = await rig.dial().events.kind(EventKind.DENIED)
        assert "hung up on every key" in denied.detail
        assert rig.listening.inbox.entries == []

    scenario(play)


def test_a_peer_without_a_key_is_refused():
    async def play(rig: Rig) -> None:
        loop = asyncio.get_running_loop()
        bare = ZmqTransport(loop)
        try:
            await Dialled(bare, rig.listening.endpoint).events.kind(EventKind.FAILED)
            assert await rig.heard() == [(rig.listening.endpoint, "", "it has no key, or hung up")]
        finally:
            await bare.close()

    scenario(play)


def test_plain_is_refused():
    async def play(rig: Rig) -> None:
        context = zmq.Context()
        socket = context.socket(zmq.DEALER)
        socket.linger = 0
        socket.plain_username, socket.plain_password = b"admin", b"admin"
        socket.connect(rig.listening.endpoint)
        socket.send(b"let me in")
        assert await rig.heard() == [(rig.listening.endpoint, "", "it has no key, or hung up")]
        assert rig.listening.inbox.entries == []
        socket.close()
        context.term()

    scenario(play)
