"""The in-memory twin of the ZeroMQ transport: real bytes, real bounds, no sockets.

It is a full twin and not a mock: batches are encoded and decoded, queues have the same bounds, dials are refused, ends
are noticed. `MemoryNetwork.cut` and `heal` simulate network faults. With keys, it refuses every peer that ZeroMQ would
refuse. Nothing is encrypted and no peer proves its key, because all peers are in one process.

A transport belongs to one loop; two transports on one network may run on different loops in different threads. Only
what is posted from loop to loop is shared, and the table of listeners, which has a lock.
"""

import asyncio
import collections
import itertools
import threading
import time
import weakref
from collections.abc import Callable, Collection, Sequence
from typing import Any, Protocol

from fdn.transports.answers import ListenerSender, SendOutcome
from fdn.transports.channel import Channel
from fdn.transports.endpoint import Endpoint
from fdn.transports.errors import EndpointInUse, EndpointInvalid, TransportClosed
from fdn.transports.intake import Intake
from fdn.transports.keys import OTHER_KEY, Keys
from fdn.transports.limits import Limits
from fdn.transports.outbox import Outbox
from fdn.transports.parcel import Buffer
from fdn.transports.transport import Batch, ConnectionEvent, ConnectionStats, EventKind, ListenerStats, OnEvent, Receive
from fdn.transports.wire.envelope import Envelope

__all__ = ("MemoryConnection", "MemoryListener", "MemoryNetwork", "MemoryTransport", "find_listener")

_networks: "weakref.WeakValueDictionary[int, MemoryNetwork]" = weakref.WeakValueDictionary()  # the oldest first
_network_numbers = itertools.count()


class _Link(Protocol):
    """The dialling end of a connection, as its listener sees it: a `MemoryConnection`, or a thin client's socket."""

    key: bytes | None

    def post(self, callback: Callable[..., None], *arguments: Any) -> None: ...
    def on_frame(self, frame: bytes, attachments: Sequence[memoryview] = ()) -> None: ...
    def on_read(self) -> None: ...
    def on_cable(self) -> None: ...


class MemoryNetwork:
    """The simulated network of `MemoryTransport`s: the listener of each endpoint, and the cut links.

    Attributes:
        delay_s: What everything takes to the other end. Only for transports that are all on one loop.
        blocking_links: The connections of blocking clients, whose threads wait in real time.
        wall: The wall clock of the nodes, for their clients.
    """

    def __init__(self) -> None:
        self.delay_s = 0.0
        self.wall: Callable[[], float] = time.time
        self._under_way: collections.deque[tuple[float, Callable[..., None], tuple[Any, ...]]] = collections.deque()
        self.lock = threading.Lock()
        self.listeners: dict[str, MemoryListener] = {}
        self.connections: dict[MemoryConnection, None] = {}  # those established, in this order
        self._owners: dict[str, MemoryTransport] = {}  # the current or last listener of each endpoint
        self._cuts: set[frozenset[str]] = set()
        self._names = itertools.count(1)
        self._sources = itertools.count(1)
        self.blocking_links: set[_Link] = set()
        _networks[next(_network_numbers)] = self

    def cut(self, one: str, other: str) -> None:
        """Cut everything between the transports that listen on these two endpoints.

        As with a pulled cable, neither end is notified: frames under way are held, dials stay unanswered, and
        connections that are not healed before their heartbeat timeout end as `CLOSED`.
        """
        self._cuts.add(frozenset((one, other)))
        self._tell(one, other)

    def heal(self, one: str, other: str) -> None:
        """Undo `cut`. Frames held meanwhile arrive, late and in order, as TCP would have it."""
        cable = frozenset((one, other))
        if cable in self._cuts:
            self._cuts.remove(cable)
            self._tell(one, other)

    def is_cut(self, one: "MemoryTransport", other: "MemoryTransport | None") -> bool:
        """Whether nothing passes between two transports."""
        if not self._cuts or other is None:
            return False
        return any(frozenset((mine, theirs)) in self._cuts for mine in one.endpoints for theirs in other.endpoints)

    def owner(self, endpoint: str) -> "MemoryTransport | None":
        """The transport that listens there, or did last."""
        return self._owners.get(endpoint)

    def bind(self, endpoint: str, listener: "MemoryListener", owner: "MemoryTransport") -> str:
        """Enter a listener under `endpoint`, or under a new name when that ends in `:0`. Returns the name."""
        with self.lock:
            if endpoint.endswith(":0"):
                endpoint = f"{endpoint[:-1]}{next(self._names)}"
            if endpoint in self.listeners:
                raise EndpointInUse(endpoint)
            self.listeners[endpoint] = listener
            self._owners[endpoint] = owner
        return endpoint

    def new_source(self) -> bytes:
        """A routing id in the form that a ROUTER gives: a zero octet and 32 bits."""
        return b"\0" + next(self._sources).to_bytes(4, "big")

    def post(self, loop: asyncio.AbstractEventLoop, callback: Callable[..., None], *arguments: Any) -> None:
        """Have something arrive on a loop, in the order of posting."""
        if not self.delay_s and not self._under_way:
            _post(loop, callback, *arguments)
            return
        self._under_way.append((loop.time() + self.delay_s, callback, arguments))
        if len(self._under_way) == 1:
            loop.call_later(self.delay_s, self._arrive, loop)

    def _arrive(self, loop: asyncio.AbstractEventLoop) -> None:
        while self._under_way and self._under_way[0][0] <= loop.time():
            _, callback, arguments = self._under_way.popleft()
            loop.call_soon(callback, *arguments)
        if self._under_way:
            loop.call_at(self._under_way[0][0], self._arrive, loop)

    def _tell(self, one: str, other: str) -> None:
        """Notify only the affected connections: a large cluster has thousands of links cut at once."""
        ends = (self._owners.get(one), self._owners.get(other))
        with self.lock:
            concerned = [connection for connection in self.connections if connection.joins(ends)]
        for connection in concerned:
            connection.post(connection.on_cable)


class MemoryListener:
    """See `fdn.transports.transport.Listener`."""

    def __init__(self, transport: "MemoryTransport", channel: Channel, endpoint: str, receive: Receive) -> None:
        self.transport = transport
        self.links: dict[bytes, _Link] = {}
        self._under_way: dict[bytes, int] = {}  # batches sent to each source that it has not read
        self._answers = ListenerSender(transport.loop, transport.limits, self._write)
        self._gone = False
        self.open = True
        self._endpoint = transport.network.bind(endpoint, self, transport)
        self._intake = Intake(self._endpoint, receive, transport.limits, channel.carries_payloads)

    @property
    def endpoint(self) -> str:
        """See `Listener.endpoint`."""
        return self._endpoint

    def send(self, source: bytes, envelope: Envelope) -> bool:
        """See `Listener.send`.

        Raises:
            LocalProtocolError: The envelope cannot be encoded, or does not fit into one frame.
        """
        outcome = self._answers.send(source, envelope)
        self._gone = outcome is SendOutcome.GONE
        return outcome is SendOutcome.SENT

    @property
    def gone(self) -> bool:
        """See `Listener.gone`."""
        return self._gone

    def admit(self, source: bytes) -> None:
        """See `Listener.admit`; a connection costs nothing here."""

    def expel(self, source: bytes) -> None:
        """See `Listener.expel`."""

    def blame(self, source: bytes, messages: int) -> None:
        """See `Listener.blame`."""

    def stats(self) -> ListenerStats:
        """See `Listener.stats`."""
        intake = self._intake
        return ListenerStats(
            batches_received=intake.batches,
            messages_received=intake.messages,
            bytes_received=intake.bytes,
            malformed=intake.malformed,
            oversized=intake.oversized,
            refused_sends=self._answers.refused,
        )

    def close(self) -> None:
        """See `Listener.close`."""
        if not self.open:
            return
        self._answers.close()
        network = self.transport.network
        with network.lock:
            self.open = False
            del network.listeners[self._endpoint]
            links, self.links = self.links, {}
        self.transport.listeners.discard(self)
        for link in links.values():
            link.post(link.on_cable)

    def _write(self, source: bytes, frame: bytes, attachments: Sequence[Buffer]) -> SendOutcome:
        link = self.links.get(source)
        under_way = self._under_way.get(source, 0)
        if link is None:
            return SendOutcome.GONE
        if under_way >= self.transport.limits.answers_hwm:
            return SendOutcome.FULL
        self._under_way[source] = under_way + 1
        link.post(link.on_frame, frame, _copied(attachments))
        return SendOutcome.SENT

    def post(self, callback: Callable[..., None], *arguments: Any) -> None:
        """Run a callback on this listener's loop."""
        self.transport.network.post(self.transport.loop, callback, *arguments)

    def on_frame(self, source: bytes, frame: bytes, attachments: Sequence[memoryview] = ()) -> None:
        """A message arrived."""
        link = self.links.get(source)
        if link is not None:
            self._intake.take(source, frame, attachments, link.key)
            link.post(link.on_read)

    def on_read(self, source: bytes) -> None:
        """The other end has read one of our frames."""
        if source in self._under_way:
            self._under_way[source] -= 1

    def forget(self, source: bytes) -> None:
        """The other end is gone."""
        self.links.pop(source, None)
        self._under_way.pop(source, None)


class MemoryConnection(Outbox):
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
        self._their_keys = () if keys is None else keys.listeners(peer)
        if keys is not None and not self._their_keys:
            raise EndpointInvalid(endpoint, f"cannot be dialled: no key of {peer or 'any node'} is authorised")
        self._transport = transport
        self._endpoint = endpoint
        self._on_event = on_event
        self._intake = Intake(endpoint, receive, transport.limits)
        limits = transport.limits
        self._heartbeat_s = limits.heartbeat_stalled_s if channel.carries_payloads else limits.heartbeat_timeout_s
        self._listener: MemoryListener | None = None
        self._source = b""
        self._under_way = 0  # frames that the listener has not read
        # Messages of both directions that met a cut cable.
        self._held: list[tuple[Callable[..., None], bytes, Sequence[memoryview]]] = []
        self._timer: asyncio.TimerHandle | None = None
        self.post(self._connect)

    @property
    def endpoint(self) -> str:
        """See `Connection.endpoint`."""
        return self._endpoint

    @property
    def backoff_s(self) -> float:
        """See `Connection.backoff_s`. Over a cut cable, the twin retries once a second."""
        return 1.0 if self._is_cut else 0.0

    def stats(self) -> ConnectionStats:
        """See `Connection.stats`."""
        return self._stats(self._intake)

    def post(self, callback: Callable[..., None], *arguments: Any) -> None:
        """Run a callback on this connection's loop."""
        self._transport.network.post(self._transport.loop, callback, *arguments)

    def on_frame(self, frame: bytes, attachments: Sequence[memoryview] = ()) -> None:
        """A message arrived from the listener."""
        if self._is_cut:
            self._held.append((self.on_frame, frame, attachments))
        elif not self._ended and self._listener is not None:
            self._listener.post(self._listener.on_read, self._source)
            keys = self._listener.transport.keys
            self._intake.take(b"", frame, attachments, None if keys is None else keys.public)

    def on_read(self) -> None:
        """The listener has read one of our frames."""
        self._under_way -= 1
        if self._under_way < self._hwm and not self._ended:
            self._resume()

    def joins(self, ends: "Collection[MemoryTransport | None]") -> bool:
        """Whether both our ends are among these."""
        return self._transport in ends and self._listener is not None and self._listener.transport in ends

    def on_cable(self) -> None:
        """The cable was cut or mended, or the listener closed: take notice of what can be noticed."""
        if self._ended or self._listener is None:
            return
        if self._is_cut:
            if self._timer is None:
                self._timer = self._loop.call_later(
                    self._heartbeat_s, self._finish, EventKind.CLOSED, "silent for too long"
                )
            return
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        held, self._held = self._held, []
        for deliver, frame, attachments in held:
            deliver(frame, attachments)
        if not self._listener.open:
            self._finish(EventKind.CLOSED, "closed by the peer")

    @property
    def _hwm(self) -> int:
        """Return the high-water mark, doubled to model what the network holds."""
        return 2 * self._limits.send_hwm

    @property
    def _is_cut(self) -> bool:
        return self._listener is not None and self._transport.network.is_cut(self._transport, self._listener.transport)

    def _connect(self) -> None:
        network = self._transport.network
        if self._ended:
            return
        if network.is_cut(self._transport, network.owner(self._endpoint)):
            limit = self._limits.connect_timeout_s
            detail = f"no answer within connect_timeout_s={limit:g}"
            self._timer = self._loop.call_later(limit, self._finish, EventKind.UNREACHABLE, detail)
            return
        with network.lock:
            listener = network.listeners.get(self._endpoint)
            why = "" if listener is None else self._objection(listener.transport.keys)
            if listener is not None and not why:
                self._listener, self._source = listener, network.new_source()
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

    def _objection(self, theirs: Keys | None) -> str:
        """Return why CURVE or the key check would refuse this connection; empty if both accept it."""
        if theirs is None or self.key is None:
            return "" if theirs is None and self.key is None else "only one side has keys"
        return theirs.refusal(self.key) if theirs.public in self._their_keys else OTHER_KEY

    def _write(self, frame: bytes, attachments: Sequence[Buffer] = ()) -> bool:
        self._under_way += 1
        if self._is_cut:
            self._held.append((self._pass_on, frame, _copied(attachments)))
        else:
            self._pass_on(frame, _copied(attachments))
        return self._under_way < self._hwm

    def _pass_on(self, frame: bytes, attachments: Sequence[memoryview] = ()) -> None:
        if self._listener is not None:
            self._listener.post(self._listener.on_frame, self._source, frame, attachments)

    def _hush(self) -> None:
        self._on_event = _ignore_event
        self._intake.receive = _ignore_batch

    def _finish(self, kind: EventKind, detail: str) -> None:
        if not self._ended:
            on_event = self._on_event
            self._shut()
            on_event(ConnectionEvent(kind, self._endpoint, detail))

    def _shut(self) -> None:
        if self._ended:
            return
        self._end()
        if self._timer is not None:
            self._timer.cancel()
        self._held.clear()
        self._transport.connections.pop(self, None)
        with self._transport.network.lock:
            self._transport.network.connections.pop(self, None)
        if self._listener is not None:
            self._listener.post(self._listener.forget, self._source)


class MemoryTransport:
    """See `fdn.transports.transport.Transport`.

    Args:
        network: What it is plugged into.
        loop: Every call and callback belongs to it and its thread. Any kind of asyncio loop, a virtual clock too.
        limits: Bounds, as for the ZeroMQ transport.
        keys: If given, only a peer with an authorised key can connect.
    """

    def __init__(
        self,
        network: MemoryNetwork,
        loop: asyncio.AbstractEventLoop,
        limits: Limits | None = None,
        keys: Keys | None = None,
    ) -> None:
        self.network = network
        self.keys = keys
        self.loop = loop
        self.limits = limits or Limits()
        self.endpoints: set[str] = set()  # all that it has listened on
        self.connections: dict[MemoryConnection, None] = {}
        self.listeners: set[MemoryListener] = set()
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
        self.listeners.add(listener)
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
        """See `Transport.close`."""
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


def _post(loop: asyncio.AbstractEventLoop, callback: Callable[..., None], *arguments: Any) -> None:
    try:
        here = asyncio.get_running_loop() is loop
    except RuntimeError:
        here = False
    if here:
        loop.call_soon(callback, *arguments)
    elif not loop.is_closed():
        loop.call_soon_threadsafe(callback, *arguments)


def _copied(attachments: Sequence[Buffer]) -> Sequence[memoryview]:
    """Copy the data as a network does, so that the sender's later changes do not reach the receiver."""
    return [memoryview(bytes(each)) for each in attachments]


def _ignore_event(event: ConnectionEvent) -> None:
    """No event follows `close`."""


def _ignore_batch(batch: Batch) -> None:
    """Nothing is handed up after `close`."""
