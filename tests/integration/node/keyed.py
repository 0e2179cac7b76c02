"""Clusters with keys, for tests: their keys, nodes that tell whom they have refused, and foreign peers."""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import msgpack
import zmq
import zmq.asyncio

import fdn
from fdn.keys.authorized import AuthorizedKey
from fdn.keys.key_files import KeyFolder
from fdn.keys.rules import Rule
from fdn.runtime.diagnostics.facts import HandshakeRefused
from fdn.transports.wire.envelope import Kind
from fdn.transports.zmq.keypair import new_keypair

HARD_TIMEOUT_S = 40


class Keys(KeyFolder):
    """The folder of a cluster of n1, n2 and n3, and a client `shop`."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.init()
        for name in ("n1", "n2", "n3"):
            self.make(name)
        self.make("shop", "client")
        self.set_rule(Rule("allow", "shop", "call", "math"))

    def make(self, name: str, role: str = "node") -> str:
        public, secret = new_keypair()
        return str(self.issue(AuthorizedKey(role, name, public), secret))

    def of(self, name: str) -> str:
        return str(self.path / f"{name}.key")


class Watched:
    """A node, and what it says of those that it refused."""

    def __init__(self, node: fdn.Node) -> None:
        self.node = node
        self.refused: list[HandshakeRefused] = []
        self._task = asyncio.create_task(self._follow(node.facts()))

    async def _follow(self, facts: Any) -> None:
        async for fact in facts:
            if isinstance(fact, HandshakeRefused):
                self.refused.append(fact)

    async def told(self, reason: str, *, inbound: bool = True) -> None:
        await until(lambda: any(reason in fact.reason and fact.inbound is inbound for fact in self.refused), reason)

    def close(self) -> None:
        self._task.cancel()


@contextlib.asynccontextmanager
async def watched(key_file: str, *join: str) -> AsyncIterator[Watched]:
    app = fdn.App()
    app.service("math")(lambda a, b: a + b)
    app.service("ticks")(_ticks)
    async with fdn.Node(app, key_file=key_file, audit_file=f"{key_file}.log", join=join, data_dir=":temp:") as node:
        seen = Watched(node)
        try:
            yield seen
        finally:
            seen.close()


async def _ticks() -> AsyncIterator[int]:
    for tick in itertools.count():
        yield tick
        await asyncio.sleep(0.01)


async def until(holds: Callable[[], object], what: str) -> None:
    loop = asyncio.get_running_loop()
    gives_up_at = loop.time() + HARD_TIMEOUT_S
    while not holds():
        assert loop.time() < gives_up_at, what
        await asyncio.sleep(0.01)


def alive(node: fdn.Node) -> set[str]:
    return {member.name for member in node.members() if member.status == "alive"}


def bare(endpoint: str, keys: tuple[bytes, bytes, bytes] | None, routing_id: bytes = b"") -> "zmq.asyncio.Socket":
    """What a foreign client would use: a DEALER, with (server's key, own key, its secret) or without."""
    socket = zmq.asyncio.Context.instance().socket(zmq.DEALER)
    socket.linger = 0
    if routing_id:
        socket.routing_id = routing_id
    if keys is not None:
        socket.curve_serverkey, socket.curve_publickey, socket.curve_secretkey = keys
    socket.connect(endpoint)
    return socket


def hello(node: str, role: str, name: str = "") -> bytes:
    body = {
        "versions": [1, 1],
        "cluster": "fdn",
        "identity": {"node": node, "name": name or node.rpartition("-")[0]},
        "channel": "coordination",
        "epoch": 1,
        "role": role,
        "release": fdn.__version__,
    }
    return bytes((1, *msgpack.packb([[Kind.HELLO, "", 0, 0, None, body]])))
