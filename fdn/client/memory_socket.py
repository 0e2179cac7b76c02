"""A client's socket on the in-memory network of `fdn.testing.Cluster`.

It offers the few methods of a ZeroMQ socket that `fdn.client.client_sockets` uses. A pipe stands in for the socket's
descriptor, so that both drivers wait for it as for any other socket.
"""

import asyncio
import collections
import dataclasses
import os
import random
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import zmq

from fdn.errors import Error
from fdn.transports.memory import MemoryListener, find_listener
from fdn.transports.simulated_connections import Cable, NetworkHost

__all__ = ("MemoryClientSocket", "cluster_wall", "loop_clock", "refuse_loop_thread", "seeded_rand", "share_host")

# The id of the client whose simulated machine a helper client runs on, by the helper's id.
_host_clients: dict[str, str] = {}


@dataclasses.dataclass(slots=True)
class _ClientEnd:
    """The client's end of a simulated cable."""

    loop: asyncio.AbstractEventLoop
    host: NetworkHost
    endpoints: set[str] = dataclasses.field(default_factory=set)


class MemoryClientSocket:
    """One channel's connection to an in-memory node. It stands in for both `_ChannelSocket` and that class's `socket`.

    A `Cable` is a simulated connection, and its `up` direction leads to the node.

    Args:
        endpoint: The `memory://` address of the channel.
        key: The client's public key, or None.
        blocks: Whether a blocking client uses the connection.
        silence_s: The length of a cut that ends the connection.
    """

    def __init__(self, endpoint: str, key: bytes | None, blocks: bool, client: str, silence_s: float) -> None:
        self._silence_s = silence_s
        self.socket = self
        self.endpoint = endpoint
        self.key = key
        self.rivals = ()
        self.other_keys: list[bytes] = []
        self.first_frame: bytes | None = None
        self.is_full = self.closed = False
        self.cable: Cable  # set by a successful `connect`
        self._blocks = blocks
        self._client = _host_clients.get(client, client)
        self._reader, self._writer = os.pipe()
        # One descriptor stands for both the socket's and the monitor's.
        self.descriptors = (self._reader,)
        self._lock = threading.Lock()  # the node's loop writes, and a blocking client's threads read
        self._messages: collections.deque[tuple[bytes, list[bytes]]] = collections.deque()
        self._is_readable = False
        self._ended_by = 0  # the event that a ZeroMQ monitor would report
        self._listener: MemoryListener | None = None
        # The id by which the listener knows this connection; set by `connect`.
        self._source = b""

    # -- called by the client

    def connect(self) -> None:
        """Connect to the listener at `endpoint`. A failure shows in `has_monitor_event`."""
        listener = find_listener(self.endpoint)
        keys = None if listener is None else listener.transport.keys
        if listener is None:
            self._end(zmq.EVENT_CLOSED)
        # Only one of the two ends uses keys.
        elif (keys is None) != (self.key is None):
            self._end(zmq.EVENT_DISCONNECTED)
        elif keys is not None and self.key is not None and keys.refusal(self.key):
            self._end(zmq.EVENT_HANDSHAKE_FAILED_AUTH)
        else:
            network = listener.transport.network
            end = _ClientEnd(listener.transport.loop, network.clients.get(self._client) or network.other_clients)
            with network.lock:
                self.cable = Cable(network, end, listener.transport, self._silence_s, self._on_broken)
                self._listener, self._source = listener, network.new_source()
                listener.links[self._source] = self
                if self._blocks:
                    network.blocking_links.add(self)
            if not listener.open:
                self.on_listener_closed()

    def send(self, frame: bytes, flags: int) -> None:
        if self._listener is not None:
            self.cable.up.post(self._listener.on_frame, self._source, frame)

    def send_multipart(self, frames: tuple[bytes, memoryview], flags: int, copy: bool) -> None:
        if self._listener is not None:
            self.cable.up.post(self._listener.on_frame, self._source, frames[0], frames[1:])

    def receive(self) -> tuple[bytes, list[bytes]]:
        """Return the next message's batch frame and attachments; there must be one."""
        message = self._messages.popleft()
        if self._listener is not None:
            self.cable.up.signal(self._listener.on_read, self._source)
        return message

    def events(self) -> int:
        """Return the value of `zmq.EVENTS`. As in ZeroMQ, that consumes the descriptor's edge."""
        with self._lock:
            if self._is_readable and not self._ended_by:
                self._is_readable = not os.read(self._reader, 1)
        return zmq.POLLOUT | (zmq.POLLIN if self._messages else 0)

    @property
    def has_monitor_event(self) -> bool:
        """Whether the connection was refused or has ended."""
        return bool(self._ended_by)

    def next_monitor_event(self) -> int:
        """Return the event with which the connection ended."""
        return self._ended_by

    def close(self, linger_ms: int = 0) -> None:
        """Disconnect. Frames that were sent still arrive."""
        with self._lock:
            self.closed = True
            os.close(self._reader)
            os.close(self._writer)
        if self._listener is not None:
            self._listener.transport.network.blocking_links.discard(self)
            self.cable.close(self._listener.forget, self._source)

    # -- called by the node's listener

    def on_frame(self, frame: bytes, attachments: Sequence[memoryview] = ()) -> None:
        """Queue a message from the node."""
        self._messages.append((bytes(frame), [*map(bytes, attachments)]))
        self._wake()

    def on_read(self) -> None:
        """Ignore that the node has read a frame. The client's credit already bounds the frames in flight."""

    def on_listener_closed(self) -> None:
        """End the connection, because the listener has closed."""
        self._end(zmq.EVENT_DISCONNECTED)

    def _on_broken(self, why: str) -> None:
        self._end(zmq.EVENT_DISCONNECTED)

    def _end(self, event: int) -> None:
        self._ended_by = event
        self._wake()

    def _wake(self) -> None:
        with self._lock:
            if not self._is_readable and not self.closed:
                self._is_readable = bool(os.write(self._writer, b"\0"))


def lacks_keys(endpoint: str) -> bool:
    """Return whether a node without keys listens at `endpoint`."""
    listener = find_listener(endpoint)
    return listener is not None and listener.transport.keys is None


def cluster_wall(endpoints: Sequence[str], client: str) -> float:
    """Return a client's wall clock on the network on which one of `endpoints` listens."""
    listener = next(filter(None, map(find_listener, endpoints)), None)
    if listener is None:
        return time.time()
    network = listener.transport.network
    return network.wall() + (network.clients[client].clock_offset_s if client in network.clients else 0.0)


def loop_clock() -> float:
    """Return the time of the running loop, which is virtual in a test; 0 after the loop has ended."""
    try:
        return asyncio.get_running_loop().time()
    except RuntimeError:
        return 0.0


def seeded_rand() -> Callable[[], float]:
    """Return a source of random numbers that gives the same sequence in every run of a test."""
    return random.Random(0).random


def refuse_loop_thread(endpoint: str) -> None:
    """Raise `Error` on a thread with a running event loop, where a blocking client would stop its own nodes."""
    # The clock is 0 on a thread without a running loop.
    if loop_clock():
        raise Error(
            f"a blocking client cannot wait for {endpoint} on the event loop that runs this node",
            hint="use fdn.Client, or call it in `await asyncio.to_thread(...)`",
        )


def share_host(helper: Any, client_id: str) -> None:
    """Make the simulated faults of a client's machine apply to a helper client too."""
    _host_clients[helper.id] = client_id
    weakref.finalize(helper, _host_clients.pop, helper.id, None)
