"""The transport over ZeroMQ: one context, its I/O threads, and every socket made from it."""

import asyncio
import logging
import threading

import zmq

from fdn.transports.channel import Channel
from fdn.transports.descriptors import require_descriptors
from fdn.transports.endpoint import Endpoint
from fdn.transports.errors import EndpointInvalid, NoSocket, TransportClosed
from fdn.transports.keys import Keys
from fdn.transports.limits import Limits
from fdn.transports.task_start import start_task
from fdn.transports.transport import OnEvent, Receive
from fdn.transports.zmq.connection import ZmqConnection
from fdn.transports.zmq.io_threads import name_threads, set_nice
from fdn.transports.zmq.listener import ZmqListener
from fdn.transports.zmq.reactor import Reactor
from fdn.transports.zmq.sockets import keep_collector_at_exit
from fdn.transports.zmq.unread_limit import Traffic, UnreadLimit
from fdn.transports.zmq.unread_watchdog import watch
from fdn.transports.zmq.zap import ZapHandler

__all__ = ("ZmqTransport",)

logger = logging.getLogger(__name__)

# With this option on, a small message keeps its whole read buffer of 18 KiB alive while it waits. A thousand calls that
# arrived one by one held 18 MiB. pyzmq has no name for the option.
_ZERO_COPY_RECV = 10
# the time that the context gets to end, beyond the last linger
_TERM_SLACK_S = 2.0


class ZmqTransport:
    """See `fdn.transports.transport.Transport`.

    Each transport has its own context. So two planes in one process share no I/O thread, and bulk data in one never
    delays the other.

    Args:
        loop: The loop on whose thread every call and callback runs.
        io_threads: The number of I/O threads of the context.
        keys: If given, every connection is encrypted, and only peers with an authorised key can connect.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        limits: Limits | None = None,
        io_threads: int = 1,
        keys: Keys | None = None,
    ) -> None:
        require_descriptors(io_threads)
        self._loop = loop
        self._limits = limits or Limits()
        self._reactor = Reactor(loop, self._limits)
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context(io_threads)
        self._context.set(zmq.MAX_SOCKETS, self._limits.sockets_max)
        self._context.set(_ZERO_COPY_RECV, 0)
        self._io_threads = io_threads
        # the number in the threads' names; 0 once their nice value is set
        self._threads = name_threads(self._context) if self._limits.io_nice else 0
        self._keys = keys
        self._zap = None if keys is None else ZapHandler(self._context, self._reactor, keys)
        self._listeners: set[ZmqListener] = set()
        self._connections: set[ZmqConnection] = set()
        # the latest loop time until which a closed connection may still send
        self._linger_until = 0.0
        self._unread = UnreadLimit(self._limits.unread_bytes_max)
        # the connections closed for too much unread data
        self._floods = 0
        self._all_shut: asyncio.Event | None = None
        self._closing: asyncio.Task[None] | None = None
        # the process's watchdog thread calls `close_flooders` when memory grows
        watch.add(self)
        keep_collector_at_exit()

    def listen(self, channel: Channel, endpoint: str, receive: Receive) -> ZmqListener:
        """See `Transport.listen`.

        Raises:
            EndpointInUse: The port or path is taken.
            EndpointInvalid: The endpoint cannot be parsed or bound.
            NoSocket: The socket limit is reached.
            TransportClosed: After `close()`.
        """
        where = self._parse(endpoint)
        try:
            listener = ZmqListener(
                self._context,
                self._reactor,
                self._limits,
                channel,
                where,
                receive,
                self._listeners.discard,
                self._keys,
                lambda: self.is_full,
            )
        except zmq.ZMQError as error:
            raise NoSocket(error.strerror or "") from error
        self._listeners.add(listener)
        self._renice_threads()
        return listener

    def dial(
        self, channel: Channel, endpoint: str, receive: Receive, on_event: OnEvent, peer: str = ""
    ) -> ZmqConnection:
        """See `Transport.dial`.

        Raises:
            EndpointInvalid: The endpoint cannot be parsed or dialled.
            NoSocket: The socket limit is reached.
            TransportClosed: After `close()`.
        """
        where = self._parse(endpoint)
        where.check_dialable()
        try:
            connection = ZmqConnection(
                self._context,
                self._reactor,
                self._limits,
                channel,
                where,
                receive,
                on_event,
                self._on_connection_closed,
                self._keys,
                peer,
                # dials a stripe: a further connection to the same listener
                lambda receive, on_event: self.dial(channel, endpoint, receive, on_event, peer),
            )
        except zmq.ZMQError as error:
            raise NoSocket(error.strerror or "") from error
        self._connections.add(connection)
        self._renice_threads()
        return connection

    @property
    def is_full(self) -> bool:
        """See `WatchedTransport.is_full`."""
        return self._unread.is_full

    def close_flooders(self, found: Traffic) -> None:
        """See `WatchedTransport.close_flooders`."""
        owners: dict[int, ZmqListener | ZmqConnection] = {}
        waiting: dict[int, int] = {}
        ended_total = 0
        sockets: list[ZmqListener | ZmqConnection] = [*tuple(self._listeners), *tuple(self._connections)]
        for each in sockets:
            unread, ended_bytes = each.unread(found)
            owners |= dict.fromkeys(unread, each)
            waiting |= unread
            ended_total += ended_bytes
        for descriptor in self._unread.choose_to_close(waiting, ended_total):
            owner = owners[descriptor]
            peer_address = owner.shut(descriptor)
            self._floods += peer_address != ""  # otherwise the peer has already disconnected
            # log the 1st, 2nd, 4th... time only, because the peer may redial
            if peer_address and self._floods & (self._floods - 1) == 0:
                logger.warning(
                    "closed the connection between %s and %s: some %d MiB of it were not read yet, of %d MiB in all "
                    "(%d so far)",
                    owner.endpoint,
                    peer_address,
                    waiting[descriptor] >> 20,
                    (ended_total + sum(waiting.values())) >> 20,
                    self._floods,
                )

    async def close(self) -> None:
        """See `Transport.close`. It waits for lingering connections, at most for their `linger_s`."""
        if self._closing is None:
            self._closing = start_task(self._close(), self._loop)
        await asyncio.shield(self._closing)

    def _renice_threads(self) -> None:
        """Set the nice value of the I/O threads, if that is still due. They start only with the first socket."""
        if self._threads and set_nice(self._threads, self._limits.io_nice, self._io_threads):
            self._threads = 0

    def _parse(self, endpoint: str) -> Endpoint:
        if self._closing is not None:
            raise TransportClosed
        where = Endpoint.parse(endpoint)
        if where.scheme == "memory":
            raise EndpointInvalid(endpoint, "ZeroMQ speaks tcp and ipc; memory belongs to MemoryTransport")
        return where

    def _on_connection_closed(self, connection: ZmqConnection) -> None:
        self._connections.discard(connection)
        self._linger_until = max(self._linger_until, connection.lingers_until or 0.0)
        if not self._connections and self._all_shut is not None:
            self._all_shut.set()

    async def _close(self) -> None:
        watch.discard(self)
        for listener in list(self._listeners):
            listener.close()
        for connection in list(self._connections):
            connection.close()
        if self._zap is not None:
            self._zap.close()
        if self._connections:  # some linger; each has a timer that ends it
            self._all_shut = asyncio.Event()
            await self._all_shut.wait()
        # Termination waits for the messages that linger inside libzmq, so it must not run on the loop.
        terminated = asyncio.Event()
        thread = threading.Thread(target=self._terminate, args=(terminated,), name="zmq-term", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # Python starts no thread during the exit, when the loop has no other work
            self._context.term()
            return
        timeout_s = max(0.0, self._linger_until - self._loop.time()) + _TERM_SLACK_S
        try:
            async with asyncio.timeout(timeout_s):
                await terminated.wait()
        except TimeoutError:
            logger.error("the ZeroMQ context has not ended within %.1f s; its threads are left behind", timeout_s)
        else:
            thread.join()

    def _terminate(self, terminated: asyncio.Event) -> None:
        self._context.term()
        try:
            self._loop.call_soon_threadsafe(terminated.set)
        except RuntimeError:  # the loop was closed meanwhile, so no caller waits
            logger.debug("the loop was closed before the ZeroMQ context had ended")
