"""The program of `soak stops` with plain ZeroMQ sockets: `plain_peer.py NAME FLOW=ADDRESS...`.

It reads the commands of `peer.py`, and gives each flow a thread and a socket that connects to a bridge.
With the variable `TUNNELS`, the sockets of the two programs talk to each other, and the receiver's sockets bind.
"""

import itertools
import os
import sys
import threading
import time
from typing import Any, Final

import msgspec.msgpack
import zmq

__all__ = ()

_POLL_MS: Final = 50
_REPLY_MS: Final = 30_000
_LONG_MS: Final = 1000
_HAS_TUNNELS: Final = bool(os.environ.get("TUNNELS"))

_context: Final = zmq.Context()
_is_ending: Final = threading.Event()
_bridge_is_gone: Final = threading.Event()


def _write(*words: object) -> None:
    os.write(1, f"{' '.join(' '.join(map(str, (sys.argv[1], *words))).split())[:600]}\n".encode())


class _Flow:
    """One end of one flow."""

    def __init__(self, name: str, verb: str, _delivery: str, *numbers: str) -> None:
        self._name = name
        self._verb = verb
        self._size, self._pace_ms, self._count, self._pause_ms = map(int, numbers)

    def _open(self, kind: int, *, binds: bool = False) -> "zmq.Socket[bytes]":
        socket = _context.socket(kind)
        socket.sndhwm = 0  # a PUB would drop at its high-water mark
        socket.linger = -1
        if kind == zmq.SUB:
            socket.subscribe("" if _HAS_TUNNELS else self._name)
        (socket.bind if binds else socket.connect)(dict(word.split("=") for word in sys.argv[2:])[self._name])
        return socket

    def _message(self, number: int) -> bytes:
        return msgspec.msgpack.encode({"number": number, "data": bytes(self._size)})

    def send(self) -> None:
        with self._open({"call": zmq.REQ, "event": zmq.XPUB}.get(self._verb, zmq.PUSH)) as socket:
            if self._verb == "event":
                socket.recv()  # the bridge's subscription
            if self._count and self._verb != "call":
                self._send_burst(socket)
            else:
                self._send_in_turn(socket)
        _write("done", self._name)

    def _send_burst(self, socket: "zmq.Socket[bytes]") -> None:
        """Send without a pause. ZeroMQ then writes large batches, and the kernel accepts many messages."""
        for message in [self._message(number) for number in range(self._count)]:
            socket.send(message)
        for number in range(self._count):
            _write("sent", self._name, number)

    def _send_in_turn(self, socket: "zmq.Socket[bytes]") -> None:
        for number in range(self._count) if self._count else itertools.count():
            if _is_ending.is_set() and not self._count:
                break
            socket.send(self._message(number))
            _write("sent", self._name, number)
            if self._verb == "call" and not self._await_reply(socket, number):
                break
            time.sleep(self._pace_ms / 1000)

    def _await_reply(self, socket: "zmq.Socket[bytes]", number: int) -> bool:
        for _ in range(_REPLY_MS // _POLL_MS):
            is_last_try = _bridge_is_gone.is_set()
            if socket.poll(_POLL_MS):
                reply = msgspec.msgpack.decode(socket.recv())
                if "fdn.error" in reply:
                    _write("failed", self._name, number, reply)
                else:
                    _write("answered", self._name, reply["number"])
                return True
            if is_last_try:
                break
        return False

    def receive(self) -> None:
        kind = {"event": zmq.SUB, "group": zmq.PULL}.get(self._verb, zmq.REP)
        if _HAS_TUNNELS and self._verb == "cast":
            kind = zmq.PULL
        with self._open(kind, binds=_HAS_TUNNELS) as socket:
            socket.linger = 0
            _write("offered", self._name)
            while socket.poll(_POLL_MS) or not _is_ending.is_set():
                if socket.poll(0):
                    self._handle(socket)

    def _handle(self, socket: "zmq.Socket[bytes]") -> None:
        message: Any = msgspec.msgpack.decode(socket.recv_multipart()[-1])
        number = message["number"] if isinstance(message, dict) else message
        if self._pause_ms >= _LONG_MS:
            _write("began", self._name, number)
        time.sleep(self._pause_ms / 1000)
        _write("got", self._name, number)
        if socket.type == zmq.REP:
            socket.send(self._message(number) if self._verb == "call" else msgspec.msgpack.encode(None))


def _main() -> None:
    threads = []
    last = []
    _write("ready")
    for command, *words in map(str.split, sys.stdin):
        if command in ("send", "offer"):
            flow = _Flow(*words)
            threads.append(threading.Thread(target=flow.send if command == "send" else flow.receive))
            threads[-1].start()
        elif command == "last":
            last.append(_Flow(*words))
        elif command == "end":
            _is_ending.set()
        else:  # `stop`, or `abandon` once the bridge has stopped
            if command == "abandon":
                _bridge_is_gone.set()
            break
    _is_ending.set()
    for thread in threads:
        thread.join()
    for flow in last:
        flow.send()
    if _bridge_is_gone.is_set():
        os._exit(0)  # no bridge takes the rest of the queues
    _context.term()


if __name__ == "__main__":
    _main()
