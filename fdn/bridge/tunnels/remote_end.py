"""The other end of a tunnel's connections: its heartbeats, and the verdict that it is gone.

Invariant: a fault of a node gives the remote bridge `_SILENT_MAX_S` to reach another node. Its connections break sooner
only on evidence against the bridge itself. A lost *leg*, the call that carries a connection, is no such evidence alone.

| `_State` | Begins | A lost leg | The connections break |
|---|---|---|---|
| `STEADY` | at first, or `_UNSTEADY_S` after a silence | starts `_judge` | if both nodes serve, and no leg returns |
| `SILENT` | `_SILENT_S` after a sign of life | proves nothing | after `_SILENT_MAX_S`, or in a `challenge` |
| `UNSTEADY` | with a sign of life that ends a silence | proves nothing | never |

The leg that a stopping bridge withdraws starts `_judge` in every state.
"""

import asyncio
import contextlib
import enum
import math
from collections.abc import Awaitable, Callable
from typing import Final

from fdn.bridge.bridge_end import STOPPING
from fdn.bridge.tunnels.connection import TunnelConnection, TunnelLeg
from fdn.bridge.tunnels.messages import Greeting, Location
from fdn.bridge.tunnels.tunnel_end import TunnelEnd
from fdn.errors import Error

__all__ = ("RemoteEnd",)

_BEAT_S: Final = 0.5  # between two heartbeats; all other times follow from it
_REDIAL_S: Final = _BEAT_S / 5  # for a living bridge to reach its node again; messages are at risk meanwhile
_GRACE_S: Final = 2 * _BEAT_S  # for a living bridge to replace a leg between two serving nodes
_GRACE_ROUND_TRIPS: Final = 8  # added to both times above, for a distant node
_SILENT_S: Final = 5 * _BEAT_S
_UNSTEADY_S: Final = 2 * _SILENT_S  # in which heartbeats may be old ones that a thawed node delivers
_MOVE_S: Final = 4 * _SILENT_S  # for a connection to pause, after its group has moved
_SILENT_MAX_S: Final = 8 * _SILENT_S  # as for TCP keep-alive
_State = enum.Enum("_State", "STEADY SILENT UNSTEADY")


def _state_at(now: float, heard_at: float, steady_from: float) -> _State:
    if now - heard_at > _SILENT_S:
        return _State.SILENT
    return _State.STEADY if now >= steady_from else _State.UNSTEADY


class RemoteEnd:
    """One remote end, for as long as it has connections.

    Attributes:
        greeting: The end's newest description.
        carried_at: The time at which a leg has last carried its heartbeat or bytes.
        heard_at: The time of its last sign of life.
        heard: Set at each sign of life.
        succeeded: Set when another bridge has appeared at its place since its last sign of life.
        verdict: The task that judges a lost leg, or None.
    """

    def __init__(self, end: TunnelEnd, greeting: Greeting) -> None:
        self.name = end.options.name
        self.greeting = greeting
        self.connections: set[TunnelConnection] = set()
        self.carried_at = self.heard_at = end.loop.time()
        self.heard = asyncio.Event()
        self.heard.set()
        self.succeeded = asyncio.Event()
        self.verdict: asyncio.Task[None] | None = None
        self._end = end
        self._ending: set[TunnelConnection] = set()  # those that a remote stop or a move winds down
        self._steady_from = 0.0
        self._silent_s = 0.0  # counts only the silence during which this end's own node has replied
        self._positions = 0  # the sum over all connections at the last heartbeat

    @property
    def route(self) -> tuple[Location, Location]:
        """The present locations of the local and the remote end."""
        return self._end.location, self.greeting.location

    @property
    def is_silent(self) -> bool:
        """Whether several heartbeats are missing."""
        return _state_at(self._end.loop.time(), self.heard_at, self._steady_from) is _State.SILENT

    def add(self, connection: TunnelConnection) -> None:
        """Watch over a connection until it closes."""
        self.connections.add(connection)
        connection.on_greeting = self._on_heartbeat
        connection.closed.add_done_callback(lambda _: self.connections.discard(connection))
        connection.closed.add_done_callback(lambda _: self._ending.discard(connection))

    def on_greeting(self, greeting: Greeting) -> None:
        """Note a heartbeat, or the greeting of a call."""
        self._on_heard()
        if greeting.location.epoch < self.greeting.location.epoch:
            return
        if greeting.is_stopping:
            for each in self.connections - self._ending:
                # Only a program's own bridge can stop it between two messages.
                if each.program.exchange.initiator:
                    self._ending.add(each)
                    self._end.in_background(each.program.wind_down(math.inf, each.is_busy))
        self.greeting = greeting

    def on_lost(self, leg: TunnelLeg, search: Callable[[], Awaitable[None]] | None = None) -> None:
        """Note that a leg has failed. A withdrawn leg gets a short grace, which ends with `search`."""
        is_abrupt = _state_at(self._end.loop.time(), self.heard_at, self._steady_from) is _State.STEADY
        is_announced = leg.is_withdrawn and self.greeting.is_stopping
        if (is_abrupt or is_announced) and leg.route == self.route:
            self._positions = sum(it.position for it in self.connections)
            if self.verdict is not None:
                self.verdict.cancel()
            self.verdict = self._end.in_background(self._judge(leg, self.heard_at, search))

    def break_all(self, reason: object) -> None:
        """Close all connections."""
        while self.connections:
            self.connections.pop().close(reason)

    def end_all(self, reason: object) -> None:
        """End the connections of local requesters and senders between two messages, and close the others at once."""
        for each in self.connections - self._ending:
            exchange = each.program.exchange
            # An idle DEALER must not send its next message to the former server.
            if exchange.initiator and (exchange.local_type or exchange.awaits_reply) and each.leg is not None:
                self._ending.add(each)
                self._end.in_background(self._wind_down_or_close(each, reason))
            else:
                each.close(reason)

    async def watch(self, on_beat: Callable[[], None] = lambda: None) -> None:
        """Send heartbeats and acknowledgements until no connection is left."""
        counting = self._end.in_background(self._count_silence())
        try:
            while self.connections:
                self.beat()
                on_beat()
                await asyncio.sleep(_BEAT_S)
        finally:
            counting.cancel()
            self.break_all(STOPPING)

    def beat(self) -> None:
        """Send one heartbeat on a leg without a backlog. On the other legs, the bytes show that this end lives."""
        if legs := [it.leg for it in self.connections if it.leg is not None and len(it.leg.unsent) <= 1]:
            max(legs, key=lambda it: it.route).put(self._end.greeting())
        for connection in self.connections:
            connection.acknowledge()
        positions = sum(it.position for it in self.connections)
        if positions > self._positions:
            self._on_heard()
            self.carried_at = self.heard_at
        self._positions = positions

    async def challenge(self) -> None:
        """Close all connections unless a heartbeat arrives in time, because a new bridge has this end's place."""
        self.succeeded.set()
        heard_at = self.heard_at
        while self.connections and self.heard_at == heard_at and not self.is_silent:  # noqa: ASYNC110
            await asyncio.sleep(_BEAT_S / 10)
        if self.is_silent:
            self.break_all("the other bridge has restarted")

    async def _wind_down_or_close(self, connection: TunnelConnection, reason: object) -> None:
        try:
            async with asyncio.timeout(_MOVE_S):
                await connection.program.wind_down(math.inf, connection.is_busy)
        except TimeoutError:
            connection.close(reason)

    def _on_heartbeat(self, greeting: Greeting) -> None:
        self.on_greeting(greeting)
        self.carried_at = self.heard_at

    def _on_heard(self) -> None:
        if self.is_silent:
            self._steady_from = self._end.loop.time() + _UNSTEADY_S
        self.heard_at = self._end.loop.time()
        self._silent_s = 0.0
        self.heard.set()
        self.succeeded.clear()

    async def _count_silence(self) -> None:
        while self._silent_s < _SILENT_MAX_S:
            await asyncio.sleep(_BEAT_S)
            if self.is_silent:
                is_connected = await self._gets_reply("fdn.node.ping")
                self._silent_s = self._silent_s + _BEAT_S if is_connected else 0.0
        self.break_all(f"the other bridge has been silent for {_SILENT_MAX_S:g} s")

    async def _judge(self, leg: TunnelLeg, heard_at: float, search: Callable[[], Awaitable[None]] | None) -> None:
        """Break the connections if the bridge stays unheard since `heard_at`, although both nodes serve."""
        ping = f"fdn.node.ping@{self.greeting.location.node}"
        begun_at = self._end.loop.time()
        if not await self._gets_reply(ping):
            return
        travel_s = _GRACE_ROUND_TRIPS * (self._end.loop.time() - begun_at)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_GRACE_S + travel_s):
                if not leg.is_withdrawn:
                    await self.succeeded.wait()
                else:
                    await asyncio.sleep(_REDIAL_S + travel_s)
                    if search is not None:
                        await search()
        if self.heard_at == heard_at and await self._gets_reply(ping) and await self._are_nodes_serving():
            has_legs = any(it.leg is not None for it in self.connections)
            if not has_legs and self.heard_at == heard_at and leg.route == self.route:
                self.break_all("the other bridge has ended, or has lost its permission")

    async def _gets_reply(self, ping: str) -> bool:
        try:
            await self._end.client.call(ping, timeout=_SILENT_S)
        except Error:
            return False
        return True

    async def _are_nodes_serving(self) -> bool:
        try:
            members = await self._end.client.call("fdn.node.members", channel="coordination", timeout=_SILENT_S)
        except Error:
            return False
        return {it.node for it in self.route} <= {it["node"] for it in members if it["state"] == "serving"}
