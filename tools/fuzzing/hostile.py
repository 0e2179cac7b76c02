"""A hostile peer and client of a real node: everything that may come in over a ZeroMQ socket, and should not.

    python3 -m tools.fuzzing.hostile '{"endpoints": {...}, "cluster": "test", "seconds": 60, "seed": 1, ...}'

`tools fuzz` starts it as a process of its own. It says how far it is, a JSON object a line, and ends when its output is
closed.
"""

import collections
import contextlib
import functools
import json
import random
import select
import socket
import struct
import sys
import time
import zlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgpack
import msgspec
import zmq

from fdn import __version__
from fdn.consensus.raft import messages as raft
from fdn.coordination.requests import messages as questions
from fdn.runtime.bulk import messages as bulk
from fdn.topologies import anti_entropy
from fdn.topologies.client_server import messages as client_server
from fdn.topologies.hyparview import messages as hyparview
from fdn.topologies.plumtree import messages as plumtree
from fdn.topologies.relay import messages as relay
from fdn.topologies.swim import messages as swim
from fdn.topologies.switching import messages as switching
from fdn.transports.wire.envelope import Kind, MetaKey
from fdn.transports.wire.handshake import Bye, Hello, Refused, Welcome

__all__ = ("Grammar", "Inputs", "Plan", "golden")

Frames = list[bytes]

_VECTORS: Final = Path(__file__).parents[2] / "tests" / "interop" / "vectors.json"
_EDGES: Final = (0, 1, 2, 255, 2**16, 2**31 - 1, 2**32, 2**53, 2**53 + 1, 2**63 - 1, 2**64 - 1, -1, -(2**63))
_GREETING: Final = b"\xff" + bytes(8) + b"\x7f\x03\x00NULL" + bytes(48)
_DEPTH_MAX: Final = 6
_KEPT: Final = 256  # inputs that may be sent again
_WIRES: Final = 24
_LORISES: Final = 100
_FLOOD: Final = 5000  # messages at once


class _Said(msgspec.Struct, array_like=True, tag="Said"):
    """`switching.LayerEnvelope`, with the messages that there are."""

    layer: switching.Layer
    message: hyparview.Message | client_server.Message


_CORES: Final[
    Mapping[str, tuple[Any, int]]
] = {  # protocol -> its messages, and the version before them if there is one
    "fdn.swim": (swim.Message, 0),
    "fdn.records": (anti_entropy.Message, 0),
    "fdn.relay": (relay.RelayMessage, 0),
    "fdn.bulk": (bulk.BulkMessage, 0),
    "fdn.raft": (raft.Message, 0),
    "fdn.broadcast": (plumtree.Message, plumtree.VERSION),
    "fdn.overlay": (
        _Said | switching.PrepareSwitch | switching.SwitchReady | switching.AnnounceDecision | switching.DecisionAck,
        switching.VERSION,
    ),
    "fdn.consensus": (questions.ConsensusRequestBatch | questions.ConsensusReplyBatch, 0),
}
# Any admitted peer may ask a node to leave, and that is no fault.
_SPOKEN: Final = tuple(kind for kind in Kind if kind not in (Kind.HELLO, Kind.BYE))  # they end a session
_EXEMPT: Final = (Kind.CANCEL, Kind.CREDIT, Kind.REPLY, Kind.SUBSCRIBE, Kind.ACK, Kind.CORE)
_REQUESTS: Final = (
    *("fdn.node.ping", "fdn.node.info", "fdn.node.members", "fdn.node.ways", "fdn.node.services", "fdn.node.stats"),
    *("fdn.node.why", "fdn.node.join", "fdn.node.knows", "fdn.node.rtt", "fdn.node.stacks", "fdn.node.work"),
    *(
        "fdn.node.checks",
        "fdn.node.loop",
        "fdn.node.channels",
        "fdn.topology.show",
        "fdn.topology.plan",
        "fdn.topology.history",
    ),
    *("fdn.topology.set", "fdn.kv.get", "fdn.kv.txn", "fdn.kv.watch", "fdn.raft.status", "fdn.raft.peers"),
    *("fdn.raft.digest", "fdn.raft.snapshot", "fdn.raft.transfer", "fdn.raft.change", "fdn.session.open"),
    *("fdn.session.renew", "fdn.session.close", "fdn.line.enter", "fdn.line.wait", "fdn.line.leave", "fdn.line.tell"),
    *("fdn.line.push", "fdn.line.resize", "fdn.line.look", "fdn.blob.stat", "fdn.blob.read", "fdn.blob.outline"),
)


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """What to do.

    Attributes:
        endpoints: Of the node under attack, by channel.
        cluster: Its cluster.
        words: Ids, names, subjects and services that mean something there.
        seconds: How long.
        seed: The random seed.
        per_second: Messages, but for floods, which go as fast as they can.
    """

    endpoints: dict[str, str]
    cluster: str
    words: tuple[str, ...]
    seconds: float
    seed: int
    per_second: float


class Grammar:
    """Values of any type that msgspec knows, as plain MessagePack: most of them sound, and absurd.

    Args:
        rng: The source of randomness.
        words: What strings are made of.
    """

    def __init__(self, rng: random.Random, words: Sequence[str]) -> None:
        self._rng = rng
        self._words = words
        self._types: dict[Any, msgspec.inspect.Type] = {}

    def of(self, type_: Any) -> Any:
        """A value of this type, but for one in fifty inside it."""
        if type_ not in self._types:
            self._types[type_] = msgspec.inspect.type_info(type_)
        return self._value(self._types[type_], 0)

    def any(self, depth: int = 0) -> Any:
        """Whatever MessagePack holds."""
        rng = self._rng
        match rng.randrange(9 if depth < _DEPTH_MAX else 6):
            case 0:
                return None
            case 1:
                return rng.random() < 0.5
            case 2:
                return self._integer()
            case 3:
                return rng.choice((0.0, -1.0, 1e308, float("inf"), float("nan"), rng.random()))
            case 4:
                return self._text()
            case 5:
                return rng.randbytes(rng.choice((0, 1, 16, 32, 300)))
            case 6:
                return msgpack.ExtType(rng.randrange(-1, 6) % 128, rng.randbytes(rng.randrange(5)))
            case 7:
                return [self.any(depth + 1) for _ in range(rng.randrange(4))]
            case _:
                return {self._text(): self.any(depth + 1) for _ in range(rng.randrange(4))}

    def _integer(self) -> int:
        return self._rng.choice((*_EDGES, self._rng.randrange(100), self._rng.randrange(100)))

    def _text(self) -> str:
        rng = self._rng
        if rng.random() < 0.9:
            return rng.choice(self._words)
        return rng.choice(
            ("", "x" * rng.choice((10, 257, 1025, 9000)), "\0", "a..b", "*", ">", "é" * 5, str(rng.random()))
        )

    def _value(self, info: Any, depth: int) -> Any:
        rng, inspect = self._rng, msgspec.inspect
        if rng.random() < 0.02 or depth > 4 * _DEPTH_MAX:
            return self.any(_DEPTH_MAX)

        def many(make: Callable[[], Any]) -> list[Any]:
            return [make() for _ in range(rng.choice((0, 1, 1, 2, 3, 40 if depth < 3 else 1)))]

        match info:
            case inspect.UnionType():
                return self._value(rng.choice(info.types), depth)
            case inspect.StructType():
                fields = [self._value(field.type, depth + 1) for field in info.fields]
                if info.array_like:
                    return [*(() if info.tag is None else (info.tag,)), *fields]
                return {field.encode_name: value for field, value in zip(info.fields, fields, strict=True)}
            case inspect.NamedTupleType():
                return [self._value(field.type, depth + 1) for field in info.fields]
            case inspect.TupleType():
                return [self._value(item, depth + 1) for item in info.item_types]
            case inspect.VarTupleType() | inspect.ListType() | inspect.SetType() | inspect.FrozenSetType():
                return many(lambda: self._value(info.item_type, depth + 1))
            case inspect.DictType():
                return {
                    key: self._value(info.value_type, depth + 1)
                    for key in many(lambda: self._value(info.key_type, depth + 1))
                    if isinstance(key, str | int)
                }
            case inspect.EnumType():
                return rng.choice([each.value for each in info.cls])
            case inspect.Metadata():
                return self._value(info.type, depth)
            case inspect.IntType():
                return self._integer()
            case inspect.FloatType():
                return rng.choice((0.0, 0.5, 1.0, 30.0, -1.0, 1e300, float("inf"), float("nan")))
            case inspect.StrType():
                return self._text()
            case inspect.BytesType():
                return rng.randbytes(rng.choice((0, 8, 32, 32, 1000)))
            case inspect.BoolType():
                return rng.random() < 0.5
            case inspect.NoneType():
                return None
        return self.any(depth)


@functools.cache
def golden() -> list[Frames]:
    """The messages of the specification's vectors: good ones, and those that must be refused."""
    vectors = json.loads(_VECTORS.read_text(encoding="utf-8"))
    found = [[bytes.fromhex(each["hex"])] for part in ("batches", "refused") for each in vectors[part]]
    for part in ("attachments", "attachments_refused"):
        found += [[bytes.fromhex(digits) for digits in each["frames"]] for each in vectors[part]]
    for transfer in vectors["transfers"]:
        found += [[bytes.fromhex(digits) for digits in frames] for frames in transfer["messages"]]
    return found


@functools.cache
def _zeros() -> bytes:
    """32 MiB in 32 KiB."""
    return zlib.compress(bytes(32 << 20), 9)


class Inputs:
    """Hostile messages of many kinds.

    Args:
        rng: The source of randomness.
        words: See `Plan`.
        cluster: The one that is greeted.
        endpoints: Where we say that we listen.
    """

    def __init__(self, rng: random.Random, words: Sequence[str], cluster: str, endpoints: Mapping[str, str]) -> None:
        self._rng = rng
        self._golden = golden()
        self._words = (*words, *_REQUESTS, *_CORES, cluster, *endpoints.values())
        self._targets = (*words, *_REQUESTS)
        self._grammar = Grammar(rng, self._words)
        self._cluster = cluster
        self._endpoints = dict(endpoints)
        self._sent: collections.deque[Frames] = collections.deque(maxlen=_KEPT)
        self.makers: Mapping[str, Callable[[], Frames]] = {
            "mutated": self._mutated,
            "random": self._random,
            "envelopes": self._envelopes,
            "core": self._core,
            "requests": self._request,
            "replayed": self._replayed,
            "bombs": self._bomb,
        }

    def make(self) -> tuple[str, Frames]:
        """One message, and of which kind it is."""
        kind = self._rng.choices(tuple(self.makers), (4, 1, 4, 6, 3, 2, 0.2))[0]
        frames = self.makers[kind]()
        self._sent.append(frames)
        return kind, frames

    def hello(self, channel: str, node: str, role: str) -> Frames:
        """Return a HELLO that the node accepts."""
        identity: dict[str, Any] = {"node": node, "name": node.partition("-")[0]}
        if role == "node":
            identity |= {"incarnation": [self._rng.choice((0, 1, 1, 2, 2**32)), 0], "endpoints": self._endpoints}
        hello = {
            "versions": [1, 1],
            "cluster": self._cluster,
            "identity": identity,
            "channel": channel,
            "epoch": self._rng.randrange(1, 2**32),
            "role": role,
            "release": __version__,
            "features": ["attachments", "chunks", "zlib", "sent", "runs", "bulk", "overlay", "relay"],
        }
        return [batch([Kind.HELLO, "", 0, 0, None, hello])]

    def answer(self, node: str, epoch: int) -> Frames:
        """Return the answer to a peer's HELLO: usually a WELCOME."""
        if self._rng.random() < 0.3:
            return self.make()[1]
        welcome = self._grammar.of(Welcome)
        if self._rng.random() < 0.8 and isinstance(welcome, dict):
            welcome |= {"version": 1, "cluster": self._cluster, "credit": [0, 0], "lanes": 1, "bulk": 0, "epoch": epoch}
            welcome["release"] = __version__
            welcome["identity"] = {"node": node, "name": node.partition("-")[0], "endpoints": self._endpoints}
        return [batch([Kind.WELCOME, "", 0, 0, None, welcome])]

    def _mutated(self) -> Frames:
        rng = self._rng
        frames = [bytearray(frame) for frame in rng.choice(self._golden)]
        for _ in range(rng.randrange(1, 5)):
            frame = rng.choice(frames)
            at = rng.randrange(len(frame) + 1)
            match rng.randrange(7):
                case 0 if at < len(frame):
                    frame[at] ^= 1 << rng.randrange(8)
                case 1 if at < len(frame):
                    frame[at] = rng.choice((0, 0x7F, 0x80, 0xC0, 0xC1, 0xD9, 0xDD, 0xDF, 0xFF))
                case 2:
                    del frame[at:]
                case 3:
                    frame[at:at] = rng.randbytes(rng.randrange(1, 9))
                case 4:
                    del frame[at : at + rng.randrange(1, 9)]
                case 5:
                    other = rng.choice(rng.choice(self._golden))
                    frame[at:] = other[rng.randrange(len(other) + 1) :]
                case _:
                    rng.shuffle(frames)
        return [bytes(frame) for frame in frames]

    def _random(self) -> Frames:
        rng = self._rng
        head = rng.choice((b"", b"\x01", b"\x01\x91\x96", b"\x5a\x01"))
        return [head + rng.randbytes(rng.randrange(300)) for _ in range(rng.choice((1, 1, 1, 2, 5, 70)))]

    def _envelopes(self) -> Frames:
        rng, grammar = self._rng, self._grammar
        count = rng.choice((1, 1, 1, 2, 8))
        attachments = [rng.randbytes(rng.choice((0, 10, 70_000))) for _ in range(rng.choice((0, 0, 0, 0, 1, 2)))]
        envelopes = []
        for _ in range(count):
            kind = rng.choice((*_SPOKEN, *_SPOKEN, *_SPOKEN, *Kind, rng.randrange(300)))
            bodies: dict[int, type] = {Kind.HELLO: Hello, Kind.WELCOME: Welcome, Kind.REFUSED: Refused, Kind.BYE: Bye}
            body = grammar.of(bodies[kind]) if kind in bodies else grammar.any()
            if kind in (Kind.CREDIT, Kind.ACK, Kind.CHUNK) and rng.random() < 0.8:
                body = [grammar._integer() for _ in range(rng.randrange(2, 5))]
            meta: dict[int, Any] | None = None
            if rng.random() < 0.5:
                meta = {rng.choice((*map(int, MetaKey), 99)): grammar.any(3) for _ in range(rng.randrange(1, 4))}
            if attachments:
                meta = (meta or {}) | {int(MetaKey.ATTACHMENTS): list(range(len(attachments)))}
            envelopes.append(
                [kind, rng.choice(self._targets), rng.choice(_EDGES[:11]), rng.choice(_EDGES[:10]), meta, body]
            )
        return [batch(*envelopes), *attachments]

    def _core(self) -> Frames:
        protocol = self._rng.choice(tuple(_CORES))
        type_, version = _CORES[protocol]
        message = self._grammar.of(type_)
        return [batch([Kind.CORE, protocol, 0, 0, None, [version, message] if version else message])]

    def _request(self) -> Frames:
        rng, grammar = self._rng, self._grammar
        payload = grammar.any()
        if rng.random() < 0.5:
            payload = {
                rng.choice(("key", "id", "session", "name", "ttl", "since", "term")): grammar.any(3) for _ in range(3)
            }
        deadline_ms = rng.choice((0, 1, 100, 1000))
        return [batch([Kind.CALL, rng.choice(_REQUESTS), rng.choice(_EDGES[:11]), deadline_ms, None, payload])]

    def _replayed(self) -> Frames:
        return self._rng.choice(self._sent) if self._sent else self._random()

    def _bomb(self) -> Frames:
        """Return a small message that expands to much memory when decoded."""
        match self._rng.randrange(5):
            case 0:
                size = self._rng.choice((1000, 1 << 20, 32 << 20, 2**32 - 1))  # less than it holds, as much, far more
                return [b"\x5a\x01" + size.to_bytes(4, "big") + _zeros()]
            case 1:
                return [b"\x01\x91\x96\x05\xa1a\x01\x00\xc0" + b"\x91" * 100_000 + b"\xc0"]
            case 2:
                return [batch([Kind.CALL, "echo", 1, 0, {1: [[]] * 100_000}, None])]
            case 3:
                return [b"\x01\xdc\xff\xff" + b"\x91\x0b" * 65_535]
            case _:
                return [batch([Kind.CALL, "echo", 1, 0, {int(MetaKey.ATTACHMENTS): [0] * 64}, None]), *[bytes(9)] * 64]


def batch(*envelopes: list[Any]) -> bytes:
    """A batch frame, whatever it holds."""
    octets: bytes = msgpack.packb(envelopes)
    return b"\x01" + octets


class _Attack:
    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._rng = random.Random(plan.seed)
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._context.set(zmq.MAX_SOCKETS, 4096)
        self._listeners = {channel: self._listen() for channel in plan.endpoints}
        here = {channel: each.get_string(zmq.LAST_ENDPOINT).rstrip("\0") for channel, each in self._listeners.items()}
        self._nodes = [f"evil{number}-{plan.seed:016x}" for number in range(8)]
        self._inputs = Inputs(self._rng, (*plan.words, *self._nodes), plan.cluster, here)
        self._wires: list[zmq.Socket[bytes]] = []
        self._lorises: collections.deque[socket.socket] = collections.deque()
        self._counts: collections.Counter[str] = collections.Counter()

    def run(self) -> None:
        began = said = time.monotonic()
        while (now := time.monotonic()) < began + self._plan.seconds:
            if now >= said + 1:
                said = now
                print(json.dumps(self._counts), flush=True)
            floods = int(now - began) % 30 >= 27  # three seconds of thirty
            for _ in range(50):
                self._one()
            self._drip()
            self._answer()
            if floods:
                self._flood()
            else:
                time.sleep(50 / self._plan.per_second)
        print(json.dumps(self._counts), flush=True)
        for each in (*self._wires, *self._listeners.values()):
            each.close(0)
        self._context.term()

    def _listen(self) -> "zmq.Socket[bytes]":
        listener = self._context.socket(zmq.ROUTER)
        listener.bind("tcp://127.0.0.1:*")
        return listener

    def _dial(self) -> "zmq.Socket[bytes]":
        rng = self._rng
        channel = rng.choice(tuple(self._plan.endpoints))
        wire = self._context.socket(zmq.DEALER)
        wire.set(zmq.LINGER, 0)
        wire.connect(self._plan.endpoints[channel])
        self._counts["connections"] += 1
        role = rng.choice(("none", "client", "node", "node", "thief"))
        if role != "none":
            # A thief says that it is a member that is there.
            node = rng.choice(self._plan.words[:2] if role == "thief" else self._nodes)
            wire.send_multipart(self._inputs.hello(channel, node, "client" if role == "client" else "node"))
            self._counts["greetings"] += 1
        return wire

    def _one(self) -> None:
        rng = self._rng
        if len(self._wires) < _WIRES:
            self._wires.append(self._dial())
        at = rng.randrange(len(self._wires))
        if rng.random() < 0.002:
            self._wires[at].close(0)
            self._wires[at] = self._dial()
        kind, frames = self._inputs.make()
        try:
            self._wires[at].send_multipart(frames, zmq.NOBLOCK)
            self._counts[kind] += 1
        except zmq.Again:
            self._counts["held up"] += 1
        with contextlib.suppress(zmq.Again):
            self._wires[at].recv_multipart(zmq.NOBLOCK)

    def _flood(self) -> None:
        """The same tiny message again and again, of a kind that needs no credit: far more than can be read."""
        rng = self._rng
        wire = rng.choice(self._wires)
        frame = batch([rng.choice(_EXEMPT), rng.choice(("", "a.b", "fdn.probe")), rng.choice(_EDGES[:11])])
        with contextlib.suppress(zmq.Again):
            for _ in range(_FLOOD):
                wire.send(frame, zmq.NOBLOCK)
                self._counts["floods"] += 1

    def _answer(self) -> None:
        """Play the listener whom the node has dialled."""
        for listener in self._listeners.values():
            with contextlib.suppress(zmq.Again, zmq.ZMQError):
                for _ in range(20):
                    source, frame, *_ = listener.recv_multipart(zmq.NOBLOCK)
                    [kind, *_, body], *_ = msgpack.unpackb(frame[1:], strict_map_key=False)
                    if kind == Kind.HELLO:
                        answer = self._inputs.answer(self._rng.choice(self._nodes), body["epoch"])
                        listener.send_multipart([source, *answer], zmq.NOBLOCK)
                        self._counts["answers"] += 1

    def _drip(self) -> None:
        """Slow-loris: connections that take for ever to say hello."""
        rng = self._rng
        if len(self._lorises) < _LORISES:
            _, _, port = rng.choice(tuple(self._plan.endpoints.values())).rpartition(":")
            with contextlib.suppress(OSError):
                fresh = socket.create_connection(("127.0.0.1", int(port)), 1)
                fresh.setblocking(False)
                fresh.send(
                    _GREETING[: rng.choice((0, 1, 10, 12, 63, 64))] + rng.choice((b"", struct.pack(">BQ", 6, 1 << 62)))
                )
                self._lorises.append(fresh)
                self._counts["slow connections"] += 1
        loris = self._lorises.popleft()
        try:
            loris.send(rng.randbytes(1))
            closed = select.select([loris], [], [], 0)[0] and not loris.recv(4096)
        except OSError:
            closed = True
        if closed:
            loris.close()
        else:
            self._lorises.append(loris)


if __name__ == "__main__":
    with contextlib.suppress(BrokenPipeError):
        _Attack(msgspec.json.decode(sys.argv[1], type=Plan)).run()
