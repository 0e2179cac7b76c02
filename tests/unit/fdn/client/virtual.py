"""A client's core without sockets or time: a test is the node, the network and the clock."""

import random
from collections.abc import Generator
from typing import Any

import msgpack

from fdn.client.bodies import Body, Run, plain
from fdn.client.client_operations import ClientOperations
from fdn.client.client_stops import ClientStops
from fdn.client.codec import ReceivedEnvelope, decode
from fdn.client.connection import CloseSocket, DrainSockets, OpenSocket
from fdn.client.core import Core, Effect
from fdn.client.publish_operations import PublishOperations
from fdn.client.signals import Wait
from tests.unit.fdn.client.fake_node import FEATURES

__all__ = ("Running", "World", "decode_whole", "opened", "welcome")


ENDPOINTS = {"coordination": "tcp://n1:1", "data": "tcp://n1:3", "events": "tcp://n1:4"}


def welcome(
    endpoints: dict[str, str] | None = None, credit: tuple[int, int] = (0, 0), **identity: Any
) -> tuple[int, str, int, int, None, Any]:
    """The envelope."""
    who = {"node": "n1-1", "name": "n1", "endpoints": endpoints or ENDPOINTS} | identity
    body = {"version": 1, "cluster": "fdn", "identity": who, "epoch": 1, "credit": credit, "features": FEATURES}
    return 2, "", 0, 0, None, body


def decode_whole(frame: bytes) -> list[ReceivedEnvelope]:
    """Return the envelopes of a frame, with their payloads as plain values."""
    return [*map(opened, decode(frame))]


def opened(received: ReceivedEnvelope) -> ReceivedEnvelope:
    """Return an envelope with its payload as plain values."""
    body = received.body.packed if isinstance(received.body, Run) else received.body
    return received._replace(body=plain(body)) if isinstance(body, Body) else received


class World:
    """See the module.

    Attributes:
        done: Effects carried out, in order; what `take` returned already is not among them.
        woken: The operations in the order of their wake-ups, in which an event loop would resume them.
    """

    def __init__(self, *seeds: str, **settings: Any) -> None:
        self.now = 100.0
        self.woken: list[Running] = []
        defaults: dict[str, Any] = {
            "cluster": "fdn",
            "node": "client-1",
            "name": "a test",
            "timeout_s": 5.0,
            "reconnect": True,
            "rand": random.Random(7).random,
            "number": 1000,
        }
        self.core = Core(seeds or ("tcp://n1:1",), **defaults | settings)
        self.verbs = ClientOperations(self.core, lambda: self.now, random.Random(8).random, 5.0)
        self.publishing = PublishOperations(self.verbs, lambda: self.now)
        self.stops = ClientStops(self.verbs, lambda: self.now, list, int)
        self.links = self.core.connection.links

    def effects(self, *kinds: type) -> list[Effect]:
        """What the core wants now."""
        found = [effect for effect in self.core.take_effects() if not isinstance(effect, DrainSockets)]
        return [effect for effect in found if not kinds or isinstance(effect, kinds)]

    def dialled(self) -> list[tuple[str, str]]:
        return [
            (effect.channel, effect.endpoint) for effect in self.effects(OpenSocket) if isinstance(effect, OpenSocket)
        ]

    def hung(self) -> list[str]:
        return [effect.channel for effect in self.effects(CloseSocket) if isinstance(effect, CloseSocket)]

    def sent(self, channel: str) -> list[ReceivedEnvelope]:
        """What goes out on a channel now."""
        frames = iter(lambda: self.links[channel].next_frame(self.now), None)
        return [each for frame in frames for each in decode_whole(frame)]

    def hear(self, channel: str, *envelopes: Any) -> None:
        """These come in, as one batch."""
        self.core.connection.on_frame(channel, b"\x01" + msgpack.packb(envelopes), self.now)

    def lose(self, channel: str) -> None:
        """The connection ends."""
        self.core.connection.on_lost(channel, self.now)
        self.settle()

    def settle(self) -> None:
        """What was to be swept is: nothing else had come."""
        self.core.tick(self.now)
        self.core.connection.on_sockets_drained(self.now)

    def pass_time(self, seconds: float) -> None:
        self.now += seconds
        self.settle()

    def connect(self, *channels: str, credit: tuple[int, int] = (0, 0)) -> None:
        """Until these are ready, coordination among them; nothing of it is left in `effects` and `sent`."""
        self.core.connection.ensure_channel("coordination", self.now)
        for channel in ("coordination", *channels):
            if not self.links[channel].ready:
                self.core.connection.ensure_channel(channel, self.now)
                self.hear(channel, welcome(credit=credit))
            self.sent(channel)
        self.core.take_effects()

    def run(self, steps: Generator[Wait, None, Any]) -> "Running":
        """Begin a verb."""
        return Running(self, steps)


class Running:
    """A verb under way: goes on when it is woken, or when time has passed."""

    def __init__(self, world: World, steps: Generator[Wait, None, Any]) -> None:
        self._world = world
        self._steps = steps
        self._wait: Wait | None = None
        self.result: Any = None
        self.error: BaseException | None = None
        self.over = False
        self._woken = True
        self.go()

    def go(self) -> "Running":
        """As far as it goes."""
        while not self.over and (self._woken or (self._wait is not None and self._world.now >= self._wait.until)):
            self._woken = False
            if self._wait is not None:
                self._wait.signal.discard(self._wake)
            try:
                self._wait = next(self._steps)
            except StopIteration as done:
                self.over, self.result = True, done.value
            except Exception as error:
                self.over, self.error = True, error
            else:
                self._wait.signal.add(self._wake)
        return self

    def close(self) -> None:
        """Whoever waits gives up."""
        self._steps.close()
        self.over = True

    def value(self) -> Any:
        self.go()
        assert self.over, "it still waits"
        if self.error is not None:
            raise self.error
        return self.result

    @property
    def waits(self) -> bool:
        self.go()
        return not self.over

    def _wake(self) -> None:
        self._woken = True
        self._world.woken.append(self)
