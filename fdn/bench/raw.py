"""Bare pyzmq between two processes: the baseline for fdn's figures.

It is as fast as pyzmq goes without tricks: blocking sockets, one message per send, and copies for small messages.
One-way messages go from PUSH to PULL. Round trips use two DEALERs, which carry no address frames, and so cost no more
than REQ and REP.

Large messages are zero-copy at both ends. They come from one constant buffer and are not read, except in the shared
memory benchmark (`bulk-fresh` and `bulk-read`).
"""

import sys
import time
from collections.abc import Callable
from typing import Any

import zmq

from fdn.bench.round_statistics import latency
from fdn.bench.worker import serve_commands, timed_range

__all__ = ("receiver", "sender")

_END = b""  # marks the end of a round; no measured message is empty
_LINGER_MS = 0
_FRESH_BUFFERS = 4
_BULK_HWM = 16  # the default high-water mark of 1,000 large messages could exhaust the memory


def receiver(endpoint: str) -> None:
    """Bind three sockets at `endpoint` (`ipc://PATH` or `tcp://HOST:*`), and count or echo on command."""
    context = zmq.Context()
    pull, dealer, large = context.socket(zmq.PULL), context.socket(zmq.DEALER), context.socket(zmq.PULL)
    large.rcvhwm = _BULK_HWM
    sockets = {"pull": pull, "dealer": dealer, "bulk": large}
    for name, socket in sockets.items():
        socket.linger = _LINGER_MS
        socket.bind(f"{endpoint}.{name}" if endpoint.startswith("ipc") else endpoint)

    def count() -> dict[str, Any]:
        receive, received = pull.recv, 0
        while receive():
            received += 1
        return {"received": received, "ended_at": time.monotonic()}

    def count_bulk() -> dict[str, Any]:
        received = bytes_ = 0
        while size := len(large.recv(copy=False)):
            received += 1
            bytes_ += size
        return {"received": received, "bytes": bytes_, "ended_at": time.monotonic()}

    def read_bulk() -> dict[str, Any]:
        from fdn.bench.shared_nodes import read  # imported late, because it needs numpy

        received = total = 0
        while len(frame := large.recv(copy=False)):
            total += read(frame.buffer)
            received += 1
        return {"received": received, "ended_at": time.monotonic()}

    def echo() -> dict[str, Any]:
        receive, send = dealer.recv, dealer.send
        while message := receive():
            send(message)
        return {}

    ready = {name: socket.getsockopt_string(zmq.LAST_ENDPOINT) for name, socket in sockets.items()}
    work = {"count": count, "echo": echo, "bulk-count": count_bulk, "bulk-read": read_bulk}
    serve_commands(ready, lambda command: work[command["order"]]())
    context.destroy(_LINGER_MS)


def sender(pull: str, dealer: str, bulk: str) -> None:
    """Connect to the receiver's three endpoints, and send on the controller's commands."""
    context = zmq.Context()
    push, peer, large = context.socket(zmq.PUSH), context.socket(zmq.DEALER), context.socket(zmq.PUSH)
    push.linger = peer.linger = large.linger = _LINGER_MS
    large.sndhwm = _BULK_HWM
    push.connect(pull)
    peer.connect(dealer)
    large.connect(bulk)

    def cast(size: int, seconds: float, count: int | None) -> dict[str, Any]:
        payload, send, number = bytes(size), push.send, -1
        started_at = time.monotonic()
        for number in timed_range(count or sys.maxsize, seconds, 256):  # noqa: B007 - read after the loop
            send(payload)
        send(_END)
        return {"sent": number + 1, "started_at": started_at}

    def send_bulk(size: int, seconds: float, count: int | None) -> dict[str, Any]:
        payload, number = bytes(size), -1
        started_at = time.monotonic()
        for number in timed_range(count or sys.maxsize, seconds, 1):  # noqa: B007 - read after the loop
            large.send(payload, copy=False)
        large.send(_END)
        return {"sent": number + 1, "started_at": started_at}

    def fill_and_send(size: int, count: int) -> dict[str, Any]:
        from fdn.bench.shared_nodes import fill

        # One buffer for each message that may be in flight. A buffer is refilled once ZeroMQ has sent it.
        buffers = [bytearray(size) for _ in range(_FRESH_BUFFERS)]
        trackers: list[Any] = [None] * _FRESH_BUFFERS
        started_at = time.monotonic()
        for number in range(count):
            tracker = trackers[number % _FRESH_BUFFERS]
            if tracker is not None:
                tracker.wait()
            fill(buffers[number % _FRESH_BUFFERS], number)
            trackers[number % _FRESH_BUFFERS] = large.send(buffers[number % _FRESH_BUFFERS], copy=False, track=True)
        large.send(_END)
        return {"sent": count, "started_at": started_at}

    def sequential_calls(size: int, seconds: float, count: int | None) -> dict[str, Any]:
        payload, send, receive, clock = bytes(size), peer.send, peer.recv, time.perf_counter
        durations_s: list[float] = []
        for _ in timed_range(count or sys.maxsize, seconds, 16):
            started = clock()
            send(payload)
            receive()
            durations_s.append(clock() - started)
        send(_END)
        return latency(durations_s)

    def concurrent_calls(size: int, seconds: float, count: int | None, in_flight: int) -> dict[str, Any]:
        payload, send, receive = bytes(size), peer.send, peer.recv
        started = time.perf_counter()
        waiting = done = 0
        for _ in timed_range(count or sys.maxsize, seconds, 256):
            send(payload)
            if waiting < in_flight:
                waiting += 1
            else:
                receive()
                done += 1
        for _ in range(waiting):
            receive()
        elapsed_s = time.perf_counter() - started
        send(_END)
        return {"calls": done + waiting, "elapsed_s": elapsed_s}

    work: dict[str, Callable[..., dict[str, Any]]] = {
        "cast": cast,
        "bulk": send_bulk,
        "bulk-fresh": fill_and_send,
        "latency": sequential_calls,
        "calls": concurrent_calls,
    }

    serve_commands({}, lambda command: work[command.pop("order")](**command))
    context.destroy(_LINGER_MS)
