"""Two nodes in this process, and somebody who sends one of them whatever it likes: the same each time."""

import asyncio
import dataclasses
import json
import logging
import random
import traceback
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec

import fdn
from fdn.transports.channel import Channel
from fdn.transports.memory import MemoryConnection, MemoryTransport
from fdn.transports.transport import Batch
from fdn.transports.wire.envelope import Kind
from tests.unit.fdn.harness import World, virtual
from tests.unit.transports.harness import Dialled
from tools.fuzzing.hostile import Inputs
from tools.fuzzing.victim import app

__all__ = ("ROLES", "Message", "Siege", "besiege", "kept")

ROLES = ("stranger", "client", "node", "thief", "twin")


@dataclasses.dataclass(frozen=True)
class Message:
    """One hostile message.

    Attributes:
        channel: Where it goes.
        role: What its connection said of itself before: nothing, a client, a member, another member than it is, or the
            very node that it is connected to.
        frames: Of the ZeroMQ message.
    """

    channel: str
    role: str
    frames: tuple[bytes, ...]


def kept() -> dict[str, tuple[Message, ...]]:
    """Messages that once did harm, by what they did."""
    cases = json.loads(Path(__file__).with_name("regressions.json").read_text(encoding="utf-8"))
    return {
        case["about"]: tuple(
            Message(channel, role, tuple(map(bytes.fromhex, frames))) for channel, role, frames in case["messages"]
        )
        for case in cases
    }


class _Faults(logging.Handler):
    """Whatever is logged with a traceback: nothing that a peer sends may cause that."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.found: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info and record.exc_info[1] is not None:
            if record.name == "fdn.messaging.reporting" and record.exc_info[2] is None:
                return  # a refused cast is logged with an error that nothing has raised
            self.found.append("".join(traceback.format_exception(record.exc_info[1])))


class Siege:
    """See the module.

    Attributes:
        faults: Tracebacks so far.
    """

    def __init__(self, world: World, target: fdn.Node, peer: fdn.Node, seed: int) -> None:
        self.faults: list[str] = []
        self._target = target
        self._transport = MemoryTransport(world.network, asyncio.get_running_loop())
        self._evil = f"evil-{seed:016x}"
        self._victim = peer.id
        here = {channel.value: f"memory://evil.{channel.value}" for channel in Channel}
        words = (peer.id, target.id, self._evil, "n1", "n2", "echo", "count", "fuzz.one")
        self.inputs = Inputs(random.Random(seed), words, "fdn", here)
        self._wires: dict[tuple[str, str], MemoryConnection] = {}
        for channel in Channel:
            self._listen(channel, here[channel.value])

    async def send(self, message: Message, greets: bool = False) -> None:
        """Send it on a connection of its role, which is opened first, or greets once more."""
        wire = await self._wire(message.channel, message.role)
        if greets:
            self._greet(wire, message)
        wire._pass_on(message.frames[0], [memoryview(each) for each in message.frames[1:]])

    async def _wire(self, channel: str, role: str) -> MemoryConnection:
        wire = self._wires.get((channel, role))
        if wire is None:
            dialled = Dialled(self._transport, self._target.endpoints[channel], Channel(channel))
            connection = (await dialled.connected()).connection
            assert isinstance(connection, MemoryConnection)
            wire = self._wires[channel, role] = connection
            self._greet(wire, Message(channel, role, ()))
        return wire

    def _greet(self, wire: MemoryConnection, message: Message) -> None:
        if message.role != "stranger":
            node = {"thief": self._victim, "twin": self._target.id}.get(message.role, self._evil)
            role = "client" if message.role == "client" else "node"
            wire._pass_on(self.inputs.hello(message.channel, node, role)[0])

    def _listen(self, channel: Channel, endpoint: str) -> None:
        """Be found where we say that we are, and answer whoever dials us."""

        def receive(batch: Batch) -> None:
            if batch.envelopes[0].kind == Kind.HELLO:
                epoch = msgspec.msgpack.decode(batch.envelopes[0].body)["epoch"]
                frames = self.inputs.answer(self._evil, epoch)
                link = listener.links[batch.source]
                link.cable.down.post(link.on_frame, frames[0], [memoryview(each) for each in frames[1:]])

        listener = self._transport.listen(channel, endpoint, receive)


def besiege(messages: Iterable[Message] | int, seed: int = 0, **settings: Any) -> list[str]:
    """Send messages, or so many that are made up, and let some time pass. Returns the tracebacks that came of it.

    Raises:
        AssertionError: An honest peer is not served any more.
    """
    faults = _Faults()
    logging.getLogger().addHandler(faults)

    @virtual
    async def run() -> None:
        asyncio.get_running_loop().set_exception_handler(None)  # what a callback raises is logged, too
        async with World(seed=seed) as world:
            target, peer = await world.cluster(2, app, **settings)
            siege = Siege(world, target, peer, seed)
            rng = random.Random(seed)
            if isinstance(messages, int):
                for number in range(messages):
                    channel, role = rng.choice(tuple(Channel)).value, rng.choice(ROLES)
                    greets = rng.random() < 0.2  # what it has said may have ended its session
                    await siege.send(Message(channel, role, tuple(siege.inputs.make()[1])), greets)
                    if number % 16 == 0:
                        await world.advance(rng.choice((0, 0.01, 0.3)))
            else:
                for message in messages:
                    await siege.send(message)
            await world.advance(3)
            assert await peer.call("honest", 7, timeout=30) == 7

    try:
        run()
    finally:
        logging.getLogger().removeHandler(faults)
    return faults.found
