"""A TCP proxy that injects network faults between named real nodes: cuts, delays, bandwidth limits and loss.

Each node binds addresses that only the proxy knows, and advertises the proxy's addresses. The proxy reads the dialling
node's name from the connection's HELLO. So each pair of nodes can have its own fault, for each direction and channel.
The traffic of any other peer, such as a client, is forwarded untouched.

One event loop in one thread serves all connections. CURVE-encrypted traffic is forwarded too, but its sender cannot be
identified.
"""

import asyncio
import concurrent.futures
import dataclasses
import random
import threading
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final, TypeVar

from fdn.scopes.background import TaskSet, cancel_all
from fdn.testing.proxied_connection import Fault, Relay, Traffic
from fdn.transports.channel import Channel
from fdn.transports.endpoint import Endpoint
from fdn.values.durations import to_seconds

__all__ = ("FaultProxy",)

_HOST: Final = "127.0.0.1"
_LOOP_CALL_TIMEOUT_S: Final = 10.0
_HEALTHY: Final = Fault()
_T = TypeVar("_T")


class FaultProxy:
    """A proxy that injects network faults between nodes.

    Its methods are thread-safe, and return after the change takes effect.

    Args:
        seed: The seed for message loss and jitter.

    Attributes:
        rng: The random source of the faults.
    """

    def __init__(self, seed: int = 0) -> None:
        self.rng = random.Random(seed)
        # both are keyed by (sender, receiver, channel)
        self._faults: dict[tuple[str, str, str], Fault] = {}
        self._traffic: dict[tuple[str, str, str], Traffic] = {}
        self._servers: list[asyncio.Server] = []
        self._relays: set[Relay] = set()
        self._dials = TaskSet()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="fdn-fault-proxy", daemon=True)
        self._thread.start()

    def __enter__(self) -> "FaultProxy":
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def listen(self, name: str, targets: Mapping[str, str]) -> dict[str, str]:
        """Open proxy ports for a node, which may start later.

        Args:
            name: The node's name.
            targets: The node's real endpoint for each channel: `tcp://HOST:PORT` or `ipc://PATH`.

        Returns:
            The endpoint that the node must advertise for each channel.
        """
        return self._on_loop(self._listen(name, targets))

    def change(self, source: str, target: str, channel: str | None = None, **changes: Any) -> None:
        """Change the faults on the traffic from one node to another.

        Args:
            source: The sending node, regardless of which side connected.
            target: The receiving node.
            channel: `coordination`, `gossip`, `data` or `events`. None selects all channels.
            **changes: The fields of `Fault` to change.
        """
        changes |= {name: to_seconds(name, changes[name]) for name in changes.keys() & {"delay_s", "jitter_s"}}

        async def apply() -> None:
            for name in [channel] if channel else [channel.value for channel in Channel]:
                key = (source, target, name)
                self._faults[key] = dataclasses.replace(self._faults.get(key, _HEALTHY), **changes)
            for relay in list(self._relays):
                if {relay.dialler, relay.listener} == {source, target}:
                    relay.faults_changed()

        self._on_loop(apply())

    def heal(self) -> None:
        """Remove all faults. Buffered messages arrive late and in order."""

        async def apply() -> None:
            self._faults.clear()
            for relay in list(self._relays):
                relay.faults_changed()

        self._on_loop(apply())

    def stats(self) -> dict[tuple[str, str, str], Traffic]:
        """Return the counters by sender, receiver and channel. Clients and unidentified peers have an empty name."""

        async def copy() -> dict[tuple[str, str, str], Traffic]:
            return {key: dataclasses.replace(traffic) for key, traffic in self._traffic.items()}

        return self._on_loop(copy())

    def close(self) -> None:
        """Close all connections, and end the thread. Idempotent."""
        if self._loop.is_closed():
            return
        self._on_loop(self._close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    # -- for the relays

    def fault(self, source: str, target: str, channel: str) -> Fault:
        """Return the current faults of one direction and channel."""
        return self._faults.get((source, target, channel), _HEALTHY)

    def traffic(self, source: str, target: str, channel: str) -> Traffic:
        """Return the live counters of one direction and channel."""
        return self._traffic.setdefault((source, target, channel), Traffic())

    def relay_ended(self, relay: Relay) -> None:
        """Forget a closed connection. The proxy's relays call this method."""
        self._relays.discard(relay)

    # -- on the loop

    def _match_stripes(self, token: bytes) -> None:
        """Attach each stripe, an extra connection of a link, to the relay of the link that has the same token."""
        for link in [it for it in self._relays if it.stripe_token == token]:
            for stripe in [it for it in self._relays if it.joins_token == token]:
                stripe.join_link(link)

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        self._loop.run_forever()

    def _on_loop(self, work: Coroutine[Any, Any, _T]) -> _T:
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            return future.result(_LOOP_CALL_TIMEOUT_S)
        except concurrent.futures.TimeoutError:
            future.cancel()
            raise

    async def _listen(self, name: str, targets: Mapping[str, str]) -> dict[str, str]:
        advertised = {}
        for channel, target in targets.items():
            server = await self._loop.create_server(self._protocol_factory(name, channel, target), _HOST, 0)
            self._servers.append(server)
            advertised[channel] = f"tcp://{_HOST}:{server.sockets[0].getsockname()[1]}"
        return advertised

    def _protocol_factory(self, name: str, channel: str, target: str) -> Callable[[], asyncio.BaseProtocol]:
        # for an `ipc` endpoint, `host` is the socket's path
        where = Endpoint.parse(target)

        async def dial(protocol: asyncio.BaseProtocol) -> None:
            if where.scheme == "ipc":
                await self._loop.create_unix_connection(lambda: protocol, where.host)
            else:
                await self._loop.create_connection(lambda: protocol, where.host, where.port)

        def accept() -> asyncio.BaseProtocol:
            relay = Relay(self, name, channel)
            self._relays.add(relay)
            self._dials.keep(self._loop.create_task(relay.connect(dial)))
            return relay.dialler_socket

        return accept

    async def _close(self) -> None:
        # asyncio leaks a socket that is accepted but has no transport yet when its server closes.
        for server in self._servers:
            self._loop.remove_reader(server.sockets[0])
        await asyncio.sleep(0)
        for server in self._servers:
            server.close()
        await cancel_all(*self._dials)
        for relay in list(self._relays):
            relay.abort()
        for _ in range(3):  # a transport reports its end, and closes its socket, in the loop iterations after `abort`
            await asyncio.sleep(0)
