"""A listener that says and shows what no node would: every frame of its clients, and whatever a test wants sent."""

from typing import Any, Final, Self

import msgpack
import zmq

__all__ = ("Listener",)

_HELLO: Final = 1
_WELCOME: Final = 2
_REPLY: Final = 6
_CREDIT: Final = 16
_CREDIT_BYTES: Final = 1 << 20
_PATIENCE_MS: Final = 20_000
_FEATURES: Final = (
    *("attachments", "chunks", "runs", "flows", "progress", "handled", "match", "cast_runs", "event_runs"),
    *("header_runs", "subscription_end", "latest", "call_all", "handover"),
)


class Listener:
    """One ROUTER for all channels. Grants three messages on each connection, and returns only the credit of pings.

    Attributes:
        endpoint: Where it listens.
        hellos: The last body of HELLO, by channel.
        beside: The frames that came behind the last batch.
    """

    def __init__(self, name: str = "fake", features: tuple[str, ...] = _FEATURES) -> None:
        self._name = name
        self._features = features
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._socket = self._context.socket(zmq.ROUTER)
        port = self._socket.bind_to_random_port("tcp://127.0.0.1")
        self.endpoint = f"tcp://127.0.0.1:{port}"
        self.hellos: dict[str, dict[str, Any]] = {}
        self.beside: list[bytes] = []
        self._routing: dict[str, bytes] = {}
        self._granted: dict[str, int] = {}  # the total of messages, by channel

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._context.destroy(linger=0)

    def read(self) -> list[Any]:
        """Return the next envelope. Answer system calls and HELLOs, but return a HELLO on `coordination`."""
        while True:
            assert self._socket.poll(_PATIENCE_MS), "nothing came"
            routing_id, frame, *self.beside = self._socket.recv_multipart()
            assert frame[0] == 1
            [envelope] = msgpack.unpackb(frame[1:], strict_map_key=False)
            if envelope[1] in ("fdn.node.ping", "fdn.node.members"):
                self._socket.send_multipart([routing_id, b"\x01" + msgpack.packb([[_REPLY, "", envelope[2]]])])
                for channel in (it for it, known in self._routing.items() if known == routing_id):
                    self.grant(channel, 1)
                continue
            if envelope[0] != _HELLO:
                return list(envelope)
            hello = envelope[5]
            self.hellos[hello["channel"]] = hello
            self._routing[hello["channel"]] = routing_id
            self._granted[hello["channel"]] = 3
            endpoints = dict.fromkeys(("coordination", "gossip", "data", "events"), self.endpoint)
            welcome = {
                "version": 1,
                "cluster": hello["cluster"],
                "identity": {"node": f"{self._name}-0123456789abcdef", "name": self._name, "endpoints": endpoints},
                "epoch": hello["epoch"],
                "credit": [3, _CREDIT_BYTES],
                "features": self._features,
                "of a later version": None,
            }
            self.send(hello["channel"], [_WELCOME, "", 0, 0, None, welcome])
            if hello["channel"] == "coordination":
                return list(envelope)

    def grant(self, channel: str, messages: int) -> None:
        """Give credit for further messages."""
        self._granted[channel] += messages
        totals = [self.hellos[channel]["epoch"], self._granted[channel], _CREDIT_BYTES]
        self.send(channel, [_CREDIT, "", 0, 0, None, totals])

    def send(self, channel: str, *envelopes: Any) -> None:
        self.send_bytes(channel, b"\x01" + msgpack.packb(envelopes))

    def send_bytes(self, channel: str, *frames: bytes) -> None:
        self._socket.send_multipart([self._routing[channel], *frames])
