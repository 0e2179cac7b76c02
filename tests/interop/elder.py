"""A member of the last release: it replays what such a node said, and ignores what it does not know.

The frames are those of `elder.json`. Only ports and numbers are put into them.
"""

import json
import queue
import threading
import time
from pathlib import Path
from typing import Any, Final, Self

import msgpack
import zmq

__all__ = ("FRAMES", "Elder")

FRAMES: Final[dict[str, str]] = json.loads(Path(__file__).with_suffix(".json").read_text(encoding="utf-8"))["frames"]
_CHANNELS: Final = ("coordination", "gossip", "data", "events")
_HELLO, _WELCOME, _BYE, _CALL, _REPLY, _CORE = 1, 2, 4, 5, 6, 18
_POLL_MS: Final = 20
_PROBE_INTERVAL_S: Final = 0.2
_ANSWER_S: Final = 5.0
_FIRST_LIFE: Final = b"elder-00f1e2d3c4b5a697" + msgpack.packb([1, 0])  # in what it claims of itself


class Elder:
    """A thread that is a member of a cluster named `test`. Its service NAME.echo says [NAME, "hello"] to everybody.

    Args:
        seed: The coordination endpoint of a member.
        comes_later: Whether it is of a version to come instead: whatever it says has keys, fields and kinds that nobody
            knows yet.

    Attributes:
        name: `elder`, or `later`.
        node: Its node id.
        replies: What came of its calls.
        refutations: How often it heard that it is suspected or dead, and said that it lives.
    """

    def __init__(self, seed: str, *, comes_later: bool = False) -> None:
        self.name = "later" if comes_later else "elder"
        self.node = f"{self.name}-00f1e2d3c4b5a697"
        self.replies: queue.Queue[Any] = queue.Queue()
        self.refutations = 0
        self._comes_later = comes_later
        self._orders: queue.Queue[tuple[str, str]] = queue.Queue()  # what is to be said, and on which channel
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._listener = self._context.socket(zmq.ROUTER)
        self._ports = [self._listener.bind_to_random_port("tcp://127.0.0.1", min_port=20_000) for _ in _CHANNELS]
        self._senders: dict[bytes, str] = {}  # routing id to node
        self._endpoints: dict[str, dict[str, str]] = {}  # by node, then by channel
        self._links: dict[tuple[str, str], zmq.Socket[bytes]] = {}  # those that we dialled, by node and channel
        self._seed = self._dial("coordination", seed)
        self._sleeps = self._has_left = False
        self._ends = threading.Event()
        self._thread = threading.Thread(target=self._run, name="elder")

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._ends.set()
        self._thread.join()
        self._context.destroy(linger=0)

    def call(self) -> Any:
        """Ask each member that it knows for `math.add` of 2 and 3; returns the first answer, or None if none comes."""
        self._orders.put(("call", "data"))
        try:
            return self.replies.get(timeout=_ANSWER_S)
        except queue.Empty:
            return None

    def sleep(self) -> None:
        """Answer no probe and deny nothing until it hears that it is held dead for it."""
        self._sleeps = True

    def leave(self) -> None:
        """Say goodbye, and deny nothing any more."""
        self._has_left = True
        self._orders.put(("goodbye to all", "gossip"))

    # -- the thread

    def _run(self) -> None:
        probes_at = 0.0
        while not self._ends.is_set():
            if time.monotonic() >= probes_at:
                probes_at = time.monotonic() + _PROBE_INTERVAL_S
                self._orders.put(("ping", "gossip"))
            if self._listener.poll(_POLL_MS):
                routing_id, frame, *_ = self._listener.recv_multipart()
                for envelope in msgpack.unpackb(frame[1:], strict_map_key=False):
                    self._on_said(routing_id, *envelope)
            while self._seed.poll(0):
                [[kind, *_, body], *_] = msgpack.unpackb(self._seed.recv()[1:], strict_map_key=False)
                if kind == _WELCOME:
                    self._meet(body["identity"])
            for (node, channel), socket in list(self._links.items()):
                while not socket.closed and socket.poll(0):
                    [[kind, *_], *_] = msgpack.unpackb(socket.recv()[1:], strict_map_key=False)
                    if kind == _BYE:  # it holds us dead, and listens to a new link only
                        socket.close(linger=0)
                        self._links[node, channel] = self._dial(channel, self._endpoints[node][channel])
            while not self._orders.empty():
                what, channel = self._orders.get()
                for (_, of), socket in list(self._links.items()):
                    if of == channel:
                        socket.send(self._read_frame(what))

    def _meet(self, identity: dict[str, Any]) -> None:
        """Dial whoever we have heard of, on all channels that we have something to say on."""
        node = identity["node"]
        if node in self._endpoints:
            return
        self._endpoints[node] = identity["endpoints"]
        for channel in ("gossip", "data"):
            self._links[node, channel] = self._dial(channel, identity["endpoints"][channel])
        for what in ("push and pull", "record"):
            self._links[node, "gossip"].send(self._read_frame(what))

    def _dial(self, channel: str, endpoint: str) -> "zmq.Socket[bytes]":
        socket = self._context.socket(zmq.DEALER)
        socket.connect(endpoint)
        socket.send(self._read_frame(f"hello on {channel}"))
        return socket

    def _on_said(self, routing_id: bytes, kind: int, to: str = "", id_: int = 0, *rest: Any) -> None:
        body: Any = rest[2] if len(rest) > 2 else None
        if kind == _HELLO:
            self._senders[routing_id] = body["identity"]["node"]
            welcome = "welcome on data" if body["channel"] in ("data", "events") else "welcome"
            self._listener.send_multipart([routing_id, self._read_frame(welcome, body["epoch"])])
            self._meet(body["identity"])
            return
        gossip = self._links[self._senders[routing_id], "gossip"]
        if to == "fdn.swim" and not self._has_left:
            self._refute(body, gossip)
        match kind, to, body:
            case (5, _, _):
                self._links[self._senders[routing_id], "data"].send(self._read_frame("reply", id_))
            case (6, _, _):
                self.replies.put(body)
            case (18, "fdn.swim", ["Ping", seq, *_]):
                if not self._sleeps:
                    gossip.send(self._read_frame("ack", seq))
            case (18, "fdn.swim", ["PushPull", _, True, *_]):
                gossip.send(self._read_frame("push and pull"))
            case (18, "fdn.records", ["Compare" | "Listing" | "Want", *_]):
                gossip.send(self._read_frame("record"))

    def _refute(self, message: list[Any], gossip: "zmq.Socket[bytes]") -> None:
        """Say that it lives if the message holds it suspect or dead. SWIM section 4.2."""
        claims = [claim for part in message if isinstance(part, list) for claim in part]
        about_me = [(status, life[1]) for subject, life, status, *_ in claims if subject == self.node]
        doubted = {status: refutations for status, refutations in about_me if status in ("suspect", "dead")}
        self._sleeps = self._sleeps and "dead" not in doubted
        if doubted and not self._sleeps:
            self.refutations = max(self.refutations, max(doubted.values()) + 1)
            gossip.send(self._read_frame("push and pull"))

    def _read_frame(self, what: str, number: int = 77) -> bytes:
        frame = bytes.fromhex(FRAMES[what]).replace(msgpack.packb(77), msgpack.packb(number))
        frame = frame.replace(_FIRST_LIFE, _FIRST_LIFE[:-1] + msgpack.packb(self.refutations))
        for index, port in enumerate(self._ports):
            frame = frame.replace(b":4000%d" % index, b":%d" % port)
        return _with_news(frame.replace(b"elder", b"later")) if self._comes_later else frame


def _with_news(frame: bytes) -> bytes:
    """The same, as a later version may say it."""
    [[kind, to, id_, deadline_ms, _, body]] = msgpack.unpackb(frame[1:], strict_map_key=False)
    if kind in (_HELLO, _WELCOME, _BYE):
        body |= {"release": "99.0.0", "mood": "curious", "features": [*body.get("features", ()), "telepathy"]}
    if kind == _HELLO:
        body["versions"] = [1, 9]
    news = [4711, "fdn.thoughts", 0, 0, None, {"of": "a later version"}]
    known = [kind, to, id_, deadline_ms, {999: "of a later version"}, body, "a seventh"]
    said = [known] if kind in (_HELLO, _WELCOME) else [known, news]
    return b"".join((b"\x01", msgpack.packb(said)))
