"""The in-memory transport, for tests and simulations: real bytes and real limits, without sockets.

It implements the whole contract of the ZeroMQ transport, and is not a mock. Batches are encoded and decoded, queues
have the same limits, dials are refused, and closed connections are noticed. `MemoryNetwork.cut` and `heal` simulate
network faults. With keys, it refuses every peer that ZeroMQ would refuse. Nothing is encrypted and no peer proves its
key, because all peers are in one process.

A `Cable` (`fdn.transports.simulated_connections`) carries one connection: `up` leads to the listener, and `down` to the
dialler. `post` delivers a callback in order and subject to faults; `signal` delivers flow control, which no fault hits.
A *source* is the routing id by which a listener knows a connection.

A transport belongs to one loop; two transports on one network may run on different loops in different threads. They
share only the callbacks that they post to each other, and the table of listeners, which has a lock.
"""

import asyncio
import itertools
import time
import weakref
from collections.abc import Callable, Sequence
from typing import Protocol

from fdn.transports.batch_intake import Intake
from fdn.transports.channel import Channel
from fdn.transports.connection_send_queue import SendQueue
from fdn.transports.endpoint import Endpoint
from fdn.transports.errors import EndpointInUse, EndpointInvalid, TransportClosed
from fdn.transports.keys import OTHER_KEY, Keys
from fdn.transports.limits import Limits
from fdn.transports.parcel import Buffer
from fdn.transports.reply_batching import ListenerSender, SendOutcome
from fdn.transports.simulated_connections import Cable, Cables, NetworkHost
from fdn.transports.stats import ListenerStats
from fdn.transports.transport import Batch, ConnectionEvent, ConnectionStats, EventKind, OnEvent, Receive
from fdn.transports.wire.envelope import Envelope

__all__ = ("MemoryConnection", "MemoryListener", "MemoryNetwork", "MemoryTransport", "find_listener")

# TCP retransmits a SYN at least 1, 3, 7 and 15 s after the dial. The first of these always counts as lost.
_SYN_AGAIN_S = 3.0
_networks: "weakref.WeakValueDictionary[int, MemoryNetwork]" = weakref.WeakValueDictionary()  # the oldest first
_network_numbers = itertools.count()


class _Link(Protocol):
    """The dialling end of a connection, as its listener sees it: a `MemoryConnection`, or a thin client's socket."""

    key: bytes | None
    cable: Cable

    def on_frame(self, frame: bytes, attachments: Sequence[memoryview] = ()) -> None: ...
    def on_read(self) -> None: ...
    def on_listener_closed(self) -> None: ...


class MemoryNetwork(Cables):
    """The simulated network of `MemoryTransport`s: the listener of each endpoint, and the cut links.

    Attributes:
        clients: The hosts of the clients that faults can hit, by the client's id.
        other_clients: The host of all other clients.
        blocking_links: The connections of blocking clients, whose threads wait in real time.
        wall: The wall clock of the nodes, for their clients.
    """

    def __init__(self) -> None:
        super().__init__()
        self.wall: Callable[[], float] = time.time
        self.clients: dict[str, NetworkHost] = {}
        self.other_clients = NetworkHost()
        self.listeners: dict[str, MemoryListener] = {}
        self.connections: dict[MemoryConnection, None] = {}  # the established connections, oldest first
        self._owners: dict[str, MemoryTransport] = {}  # the current or last listener of each endpoint
        self._names = itertools.count(1)
        self._sources = itertools.count(1)
        self.blocking_links: set[_Link] = set()
        _networks[next(_network_numbers)] = self

    def owner(self, endpoint: str) -> "MemoryTransport | None":
        """Return the transport that listens at `endpoint`, or that listened there last."""
        return self._owners.get(endpoint)

    def bind(self, endpoint: str, listener: "MemoryListener", owner: "MemoryTransport") -> str:
        """Register a listener under `endpoint`, or under a new name if that ends in `:0`. Return the name."""
        with self.lock:
            if endpoint.endswith(":0"):
                endpoint = f"{endpoint[:-1]}{next(self._names)}"
            if endpoint in self.listeners:
                raise EndpointInUse(endpoint)
            self.listeners[endpoint] = listener
            self._owners[endpoint] = owner
        return endpoint

    def new_source(self) -> bytes:
        """Return a new routing id in the form that a ROUTER assigns: a zero byte and 32 bits."""
        return b"\0" + next(self._sources).to_bytes(4, "big")


class MemoryListener:
    """See `fdn.transports.transport.Listener`."""

    def __init__(self, transport: "MemoryTransport", channel: Channel, endpoint: str, receive: Receive) -> None:
        self.transport = transport
        self.links: dict[bytes, _Link] = {}
        self._in_flight: dict[bytes, int] = {}  # batches sent to each source that it has not read
        self._sender = ListenerSender(transport.loop, transport.limits, self._write)
        # whether the last `send` failed because its dialler had no connection
        self._gone = False
        self.open = True
        self._endpoint = transport.network.bind(endpoint, self, transport)
        self._intake = Intake(self._endpoint, receive, transport.limits, channel.carries_payloads)

    @property
    def endpoint(self) -> str:
        return self._endpoint

    def send(self, source: bytes, envelope: Envelope, takes_chunks: bool = False) -> bool:
        """See `Listener.send`.

        Raises:
            LocalProtocolError: The envelope cannot be encoded, or does not fit into one frame.
        """
        outcome = self._sender.send(source, envelope, takes_chunks)
        self._gone = outcome is SendOutcome.GONE
        return outcome is SendOutcome.SENT

    def flush(self, source: bytes) -> None:
        self._sender.flush(source)

    @property
    def gone(self) -> bool:
        return self._gone

    def admit(self, source: bytes) -> None:
        """See `Listener.admit`; a connection costs nothing here."""

    def pace_replies(self, source: bytes) -> None:
        """Do nothing, because memory has no thin link."""

    def loses_packets(self, source: bytes) -> bool:
        return (link := self.links.get(source)) is not None and link.cable.loses_packets

    def release_replies(self, source: bytes) -> None:
        """Do nothing, because no reply is paced."""

    def expel(self, source: bytes) -> None:
        """See `Listener.expel`."""

    def count_unexpected(self, source: bytes, messages: int) -> None:
        """See `Listener.count_unexpected`."""

    def stats(self) -> ListenerStats:
        intake = self._intake
        return ListenerStats(
            batches_received=intake.batches,
            messages_received=intake.messages,
            bytes_received=intake.bytes,
            malformed=intake.malformed,
            oversized=intake.oversized,
            refused_sends=self._sender.refused,
        )

    def close(self) -> None:
        if not self.open:
            return
        self._sender.close()
        network = self.transport.network
        with network.lock:
            self.open = False
            del network.listeners[self._endpoint]
            links, self.links = self.links, {}
        self.transport.listeners.pop(self, None)
        for link in links.values():
            link.cable.down.post(link.on_listener_closed)

    def _write(self, source: bytes, frame: bytes, attachments: Sequence[Buffer]) -> SendOutcome:
        link = self.links.get(source)
        in_flight = self._in_flight.get(source, 0)
        if link is None:
            return SendOutcome.GONE
        if in_flight >= self.transport.limits.answers_hwm:
            return SendOutcome.FULL
        self._in_flight[source] = in_flight + 1
        link.cable.down.post(link.on_frame, frame, _copied(attachments))
        return SendOutcome.SENT

    def on_frame(self, source: bytes, frame: bytes, attachments: Sequence[memoryview] = ()) -> None:
        """Receive a message from a dialler, and signal to the dialler that it was read."""
        link = self.links.get(source)
        if link is not None:
            self._intake.take(source, frame, attachments, link.key)
            link.cable.down.signal(link.on_read)

    def on_read(self, source: bytes) -> None:
        """Note that the dialler has read one frame."""
        if source in self._in_flight:
            self._in_flight[source] -= 1

    def forget(self, source: bytes) -> None:
        """Forget a dialler whose connection has ended."""
        self.links.pop(source, None)
        self._in_flight.pop(source, None)


class MemoryConnection(SendQueue):
    """See `fdn.transports.transport.Connection`."""

    def __init__(
        self,
        transport: "MemoryTransport",
        channel: Channel,
        endpoint: str,
        receive: Receive,
        on_event: OnEvent,
        peer: str,
    ) -> None:
        super().__init__(transport.loop, transport.limits)
        keys = transport.keys
        self.key = None if keys is None else keys.public
        # the public keys that the listener may have
        self._their_keys = () if keys is None else keys.listeners(peer)
        if keys is not None and not self._their_keys:
            raise EndpointInvalid(endpoint, f"cannot be dialled: no key of {peer or 'any node'} is authorised")
        self._transport = transport
        self._endpoint = endpoint
        self._on_event = on_event
        self._intake = Intake(endpoint, receive, transport.limits)
        limits = transport.limits
        self._heartbeat_s = limits.heartbeat_stalled_s if channel.carries_payloads else limits.heartbeat_timeout_s
        # None until the connection is established; `_source` is then its routing id at that listener
        self._listener: MemoryListener | None = None
        self._source = b""
        self._in_flight = 0  # frames that the listener has not read
        self.cable: Cable  # set once the connection is established
        # the next retransmission or the timeout of a dial over a cut link
        self._timer: asyncio.TimerHandle | None = None
        transport.network.post(transport, self._connect)

    @property
    def endpoint(self) -> str:
        return self._endpoint

    @property
    def backoff_s(self) -> float:
        """See `Connection.backoff_s`. Over a cut cable, it reports one retransmission a second."""
        return 1.0 if self._listener is not None and self.cable.is_cut else 0.0

    @property
    def round_trip_s(self) -> float:
        return 0.0 if self._listener is None else 2 * self.cable.up.delay_s

    @property
    def is_host_silent(self) -> bool:
        network, ours = self._transport.network, self._transport
        theirs = network.owner(self._endpoint) if self._listener is None else self._listener.transport
        return theirs is not None and (network.drops_packets(ours, theirs) or network.drops_packets(theirs, ours))

    def stats(self) -> ConnectionStats:
        return self._stats(self._intake)

    def on_frame(self, frame: bytes, attachments: Sequence[memoryview] = ()) -> None:
        """Receive a message from the listener, and signal to the listener that it was read."""
        if not self._ended and self._listener is not None:
            self.cable.up.signal(self._listener.on_read, self._source)
            keys = self._listener.transport.keys
            self._intake.take(b"", frame, attachments, None if keys is None else keys.public)

    def on_read(self) -> None:
        """Note that the listener has read one frame, and resume sending below the high-water mark."""
        self._in_flight -= 1
        if self._in_flight < self._hwm and not self._ended:
            self._resume()

    def on_listener_closed(self) -> None:
        """End the connection, because the listener has closed."""
        self._finish(EventKind.CLOSED, "closed by the peer")

    @property
    def _hwm(self) -> int:
        """Return the high-water mark, doubled to model what the network holds."""
        return 2 * self._limits.send_hwm

    def _connect(self, waited_s: float = 0.0) -> None:
        network = self._transport.network
        if self._ended:
            return
        owner = network.owner(self._endpoint)
        if network.is_cut(self._transport, owner) or (owner is not None and network.is_cut(owner, self._transport)):
            limit = self._limits.connect_timeout_s
            if (again_s := max(2 * waited_s + 1, _SYN_AGAIN_S)) < limit:
                self._timer = self._loop.call_later(again_s - waited_s, self._connect, again_s)
            else:
                detail = f"no answer within connect_timeout_s={limit:g}"
                self._timer = self._loop.call_later(limit - waited_s, self._finish, EventKind.UNREACHABLE, detail)
            return
        with network.lock:
            listener = network.listeners.get(self._endpoint)
            why = "" if listener is None else self._refusal_reason(listener.transport.keys)
            if listener is not None and not why:
                self._listener, self._source = listener, network.new_source()
                self.cable = Cable(network, self._transport, listener.transport, self._heartbeat_s, self._on_broken)
                listener.links[self._source] = self
                network.connections[self] = None
        if listener is None:
            self._finish(EventKind.REFUSED, "nobody listens there")
            return
        if why:
            if listener.transport.keys is not None:
                listener.transport.keys.on_refused(self._endpoint, "", why)
            self._finish(EventKind.DENIED, f"it does not let our key in: {why}")
            return
        self._on_event(ConnectionEvent(EventKind.CONNECTED, self._endpoint))
        self._resume()

    def _refusal_reason(self, theirs: Keys | None) -> str:
        """Return why CURVE or the key check would refuse this connection; empty if both accept it."""
        if theirs is None or self.key is None:
            return "" if theirs is None and self.key is None else "only one side has keys"
        return theirs.refusal(self.key) if theirs.public in self._their_keys else OTHER_KEY

    def _write(self, frame: bytes, attachments: Sequence[Buffer] = ()) -> bool:
        self._in_flight += 1
        self._pass_on(frame, _copied(attachments))
        return self._in_flight < self._hwm

    def _pass_on(self, frame: bytes, attachments: Sequence[memoryview] = ()) -> None:
        if self._listener is not None:
            self.cable.up.post(self._listener.on_frame, self._source, frame, attachments)

    def _on_broken(self, why: str) -> None:
        self._finish(EventKind.CLOSED, why)

    def _mute_callbacks(self) -> None:
        self._on_event = _ignore_event
        self._intake.receive = _ignore_batch

    def _finish(self, kind: EventKind, detail: str) -> None:
        if not self._ended:
            # shut down first, so that the owner's callback finds the connection ended
            on_event = self._on_event
            self._shut_down()
            on_event(ConnectionEvent(kind, self._endpoint, detail))

    def _shut_down(self) -> None:
        if self._ended:
            return
        self._end()
        if self._timer is not None:
            self._timer.cancel()
        self._transport.connections.pop(self, None)
        with self._transport.network.lock:
            self._transport.network.connections.pop(self, None)
        if self._listener is not None:
            self.cable.close(self._listener.forget, self._source)


class MemoryTransport:
    """See `fdn.transports.transport.Transport`.

    Args:
        loop: The loop on whose thread every call and callback runs. Any asyncio loop works, also one with a virtual
            clock.
        keys: If given, only a peer with an authorised key can connect.
        host: The simulated machine that the transport runs on.
    """

    def __init__(
        self,
        network: MemoryNetwork,
        loop: asyncio.AbstractEventLoop,
        limits: Limits | None = None,
        keys: Keys | None = None,
        host: NetworkHost | None = None,
    ) -> None:
        self.network = network
        self.host = host or NetworkHost()
        self.keys = keys
        self.loop = loop
        self.limits = limits or Limits()
        self.endpoints: set[str] = set()  # every endpoint that it has listened on
        self.connections: dict[MemoryConnection, None] = {}
        self.listeners: dict[MemoryListener, None] = {}
        self._closed = False

    def listen(self, channel: Channel, endpoint: str, receive: Receive) -> MemoryListener:
        """See `Transport.listen`. An endpoint that ends in `:0` gets a number of its own.

        Raises:
            EndpointInUse: It is taken.
            EndpointInvalid: It cannot be parsed, or is not `memory://NAME`.
            TransportClosed: After `close()`.
        """
        self._check(endpoint)
        listener = MemoryListener(self, channel, endpoint, receive)
        self.listeners[listener] = None
        self.endpoints.add(listener.endpoint)
        return listener

    def dial(
        self, channel: Channel, endpoint: str, receive: Receive, on_event: OnEvent, peer: str = ""
    ) -> MemoryConnection:
        """See `Transport.dial`.

        Raises:
            EndpointInvalid: It cannot be parsed, is not `memory://NAME`, or no key of the peer is authorised.
            TransportClosed: After `close()`.
        """
        self._check(endpoint)
        connection = MemoryConnection(self, channel, endpoint, receive, on_event, peer)
        self.connections[connection] = None
        return connection

    async def close(self) -> None:
        self._closed = True
        for listener in list(self.listeners):
            listener.close()
        for connection in list(self.connections):
            connection.close()

    def _check(self, endpoint: str) -> None:
        if self._closed:
            raise TransportClosed
        if Endpoint.parse(endpoint).scheme != "memory":
            raise EndpointInvalid(endpoint, "the in-memory transport has memory://NAME endpoints only")


def find_listener(endpoint: str) -> MemoryListener | None:
    """Return the listener at `endpoint` in the newest running network that has one, for a client without a network."""
    found = (network.listeners.get(endpoint) for network in reversed([*_networks.values()]))
    return next((each for each in found if each is not None and each.transport.loop.is_running()), None)


def _copied(attachments: Sequence[Buffer]) -> Sequence[memoryview]:
    """Copy the data as a network does, so that the sender's later changes do not reach the receiver."""
    return [memoryview(bytes(each)) for each in attachments]


def _ignore_event(event: ConnectionEvent) -> None:
    """Discard an event that follows `close`."""


def _ignore_batch(batch: Batch) -> None:
    """Discard a batch that follows `close`."""
