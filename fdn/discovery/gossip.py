"""The source `gossip://ADDRESS:PORT`: the nodes of one network announce their addresses by multicast or broadcast.

A node announces itself when it starts, requests the same of all other nodes, and repeats its announcement every few
seconds. A node that misses several of these heartbeats counts as gone. If the address is not a multicast group,
datagrams are sent to it directly, for example as a broadcast. This is unrelated to the gossip of membership.
"""

import asyncio
import codecs
import ipaddress
import socket
import struct
from pathlib import Path
from typing import ClassVar, Final

from fdn.discovery.announcement import Announcement, decode_announcement, encode_announcement, secret_key
from fdn.discovery.strategy import DiscoveryContext, LookFailed, LookupResult
from fdn.scopes.background import cancel, done_within
from fdn.values.addresses import parse_join
from fdn.values.discovery_sources import Source

__all__ = ("MulticastDiscovery",)

_HEARTBEAT_S: Final = 2.0
_SILENT_S: Final = 5 * _HEARTBEAT_S
_FIRST_LOOKUP_S: Final = 0.5  # time for which the first lookup collects replies
_REPLY_DELAY_S_MAX: Final = 0.1  # longest random delay of a reply, so that the replies are spread out
_ENDPOINTS_MAX: Final = 4096
_SECRET_BYTES_MIN: Final = 16
_INTERFACE_HINT: Final = "name an interface by an address of this machine: ?interface=ADDRESS"


class MulticastDiscovery(asyncio.DatagramProtocol):
    """The discovery strategy that announces and listens by multicast or broadcast."""

    is_watching: ClassVar[bool] = True

    def __init__(self, source: Source, context: DiscoveryContext) -> None:
        self._source = source
        self._context = context
        self._target = (source.host, source.port)
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.DatagramTransport | None = None
        # A second socket, only for broadcasts from a chosen interface. Without it, `_transport` sends.
        self._sender: asyncio.DatagramTransport | None = None
        # The timer of the next announcement.
        self._next: asyncio.TimerHandle | None = None
        self._key = b""
        self._last_seen: dict[str, float] = {}  # endpoint -> time of its last announcement
        self._last_result: frozenset[str] | None = None  # the result of the last lookup
        self._changed = asyncio.Event()
        # A send error that `lookup` has yet to raise.
        self._fault: OSError | None = None
        self._rejected_count = 0  # datagrams that were invalid, unauthenticated or from another machine

    # -- the strategy interface

    async def lookup(self) -> LookupResult:
        """Wait until the set of announced nodes has changed, and return it. The first call opens the socket."""
        if self._transport is None:
            await self._open()
            self._announce(wants_replies=True)
            await asyncio.sleep(_FIRST_LOOKUP_S)
        while (now := self._live_endpoints()) == self._last_result and self._fault is None:
            self._changed.clear()
            await done_within(_HEARTBEAT_S, self._changed.wait())  # to notice nodes that have fallen silent
        if self._fault is not None:
            fault, self._fault = self._fault, None
            await self.close()
            raise LookFailed(f"nothing can be sent to {self._target[0]}: {fault.strerror}") from fault
        self._last_result = now
        notes = (f"{self._rejected_count} datagrams of others, or with another secret",) if self._rejected_count else ()
        # Each address maps to a text that says how it was found.
        return LookupResult(dict.fromkeys(sorted(now), "it said so"), notes)

    async def close(self) -> None:
        """Stop announcing, and close the sockets."""
        cancel(self._next)
        for transport in (self._transport, self._sender):
            if transport is not None:
                transport.close()
        self._transport = self._sender = None

    # -- asyncio callbacks

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        if self._source.is_loopback_only and not ipaddress.ip_address(addr[0]).is_loopback:
            self._rejected_count += 1
            return
        try:
            announcement = decode_announcement(data, self._key)
            if announcement.cluster != self._context.cluster:
                return
            # A process that only looks up nodes announces an empty endpoint.
            endpoint = parse_join(announcement.endpoint) if announcement.endpoint else ""
        except ValueError:
            self._rejected_count += 1
            return
        # A process also receives its own announcements.
        if endpoint == self._context.endpoint:
            return
        # the sender requests the other nodes' announcements
        if announcement.asks:
            self._announce_within(_REPLY_DELAY_S_MAX)
        if endpoint and (endpoint in self._last_seen or len(self._last_seen) < _ENDPOINTS_MAX):
            if endpoint not in self._last_seen:
                self._changed.set()
            self._last_seen[endpoint] = self._loop.time()

    def error_received(self, exc: Exception) -> None:
        """Handle a failed send. A unicast address without a listener is no fault."""
        if isinstance(exc, OSError) and not isinstance(exc, ConnectionRefusedError):
            self._fault = exc
            self._changed.set()

    # -- internals

    def _live_endpoints(self) -> frozenset[str]:
        """Drop the endpoints that have been silent for too long, and return the rest."""
        silent_since = self._loop.time() - _SILENT_S
        self._last_seen = {endpoint: at for endpoint, at in self._last_seen.items() if at > silent_since}
        return frozenset(self._last_seen)

    def _announce(self, wants_replies: bool = False) -> None:
        """Send an announcement, and schedule the next. With `wants_replies`, request the other nodes' announcements."""
        if self._transport is None:
            return
        if self._context.endpoint or wants_replies:
            announcement = Announcement(self._context.cluster, self._context.endpoint, wants_replies)
            (self._sender or self._transport).sendto(encode_announcement(announcement, self._key), self._target)
        self._next = None
        self._announce_within(_HEARTBEAT_S, least_s=_HEARTBEAT_S / 2)

    def _announce_within(self, seconds: float, least_s: float = 0.0) -> None:
        """Schedule an announcement after a random delay of up to `seconds`, unless one is due earlier."""
        due = self._loop.time() + self._context.rng.uniform(least_s, seconds)
        if self._next is not None:
            if self._next.when() <= due:
                return
            self._next.cancel()
        self._next = self._loop.call_at(due, self._announce)

    async def _open(self) -> None:
        self._key = secret_key(self._secret())
        opening = _open_socket(self._source)
        try:
            self._transport, _ = await self._loop.create_datagram_endpoint(lambda: self, sock=opening)
        except BaseException:
            opening.close()
            raise
        interface = self._source.options.get("interface")
        if interface and self._source.host == "255.255.255.255":
            # The source address selects the interface. A socket bound to it receives no broadcasts, so it only sends.
            try:
                self._sender, _ = await self._loop.create_datagram_endpoint(
                    lambda: self, (interface, 0), allow_broadcast=True
                )
            except OSError as error:
                await self.close()
                raise LookFailed(f"cannot broadcast from {interface}: {error.strerror}; {_INTERFACE_HINT}") from error

    def _secret(self) -> bytes:
        written = self._source.options.get("secret", "").encode()  # set only by a libcluster configuration
        path = "" if written else self._source.options.get("key_file", "")
        if not path:
            return written
        try:
            mode = Path(path).stat().st_mode
            secret = Path(path).read_bytes().removeprefix(codecs.BOM_UTF8).strip()  # it may be random bytes
        except OSError as error:
            raise LookFailed(f"the secret {path} cannot be read: {error.strerror}") from error
        if mode & 0o077:
            raise LookFailed(f"others can read the secret {path}: chmod 600 {path}")
        if len(secret) < _SECRET_BYTES_MIN:
            raise LookFailed(
                f"the secret {path} is shorter than {_SECRET_BYTES_MIN} bytes: openssl rand -hex 32 makes one"
            )
        return secret


def _open_socket(source: Source) -> socket.socket:
    """Open a socket that receives the group or broadcast. Other nodes of this machine may share its port.

    Raises:
        LookFailed: The operating system refused a step. The message names the step and a remedy.
    """
    address, interface = source.host, source.options.get("interface", "0.0.0.0")
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    doing = ""
    try:
        doing = f"listen on UDP port {source.port}"
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if hasattr(socket, "SO_REUSEPORT"):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        sock.bind(("", source.port))
        if ipaddress.ip_address(address).is_multicast:
            doing = f"join the group {address} on the interface with the address {interface}"
            request = struct.pack("4s4s", socket.inet_aton(address), socket.inet_aton(interface))
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, request)
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(interface))
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, int(source.options.get("ttl", "1")))
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 1)
        else:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
    except OSError as error:
        sock.close()
        raise LookFailed(f"cannot {doing}: {error.strerror}; {_INTERFACE_HINT}") from error
    return sock
