"""The calling end of a tunnel: it opens a leg for each connection, and a new one whenever a leg fails or an end moves.

It reads a connection only after a serving end has reached its program. So it can try another instance without loss.
"""

import asyncio
import collections
import contextlib
import functools
import os
from collections.abc import AsyncIterator, Coroutine
from typing import Any, Final

from fdn.bridge.bridge_end import STOPPING
from fdn.bridge.tunnels.connection import TunnelConnection, TunnelLeg
from fdn.bridge.tunnels.instances import find_instances
from fdn.bridge.tunnels.messages import RESUMABLE, UNOPENED, Ack, Greeting, Item, LegHello, expect
from fdn.bridge.tunnels.program_socket import ProgramSocket
from fdn.bridge.tunnels.remote_end import RemoteEnd
from fdn.bridge.tunnels.tunnel_end import BACKOFF, ListeningEnd
from fdn.client.streams import ClientStream
from fdn.errors import BadRequest, Conflict, DeadlineExceeded, Denied, Error, Unreachable
from fdn.messages.preferred_client import PREFERRED_CLIENT
from fdn.scopes.background import cancel_all, start_task
from fdn.system_requests.retry import with_retries
from fdn.values.durations import NO_LIMIT_S

__all__ = ("CallingEnd",)

_REPLY_S: Final = 5.0  # the timeout for each answer that begins a leg
_DEAD_LEGS_S: Final = 10.0  # legs that are silent for this long are replaced, if their serving end answers a search
_TOKEN_BYTES: Final = 16
_FINAL: Final = (BadRequest, Conflict, Denied)  # the errors after which a connection cannot resume


class _Call:
    """One streaming call, from its greeting to its end. `wanted` is the id of the only end that it accepts."""

    def __init__(self, end: "CallingEnd", target: str, wanted: str | None = None) -> None:
        self.own = end.greeting()
        self.server: Greeting | None = None
        self._name = end.options.name
        self._wanted = wanted
        self._outgoing = asyncio.Queue[LegHello | AsyncIterator[Item]]()
        headers = {RESUMABLE: "1"} | ({PREFERRED_CLIENT: wanted} if wanted else {})
        self._replies: ClientStream[object] = end.client.stream(
            target, wanted, items=self._items(), timeout=NO_LIMIT_S, headers=headers
        )

    async def greet(self) -> Greeting:
        """Send the call, and return the serving end's greeting."""
        self.server = expect(await self.next_reply(), Greeting, self._name)
        if self._wanted and self.server.end != self._wanted:
            raise Unreachable(f"another bridge of {self._name} has answered", hint="connect again")
        return self.server

    async def send_hello(self, hello: LegHello) -> int:
        """Return the position that the serving end has."""
        self._outgoing.put_nowait(hello)
        return expect(await self.next_reply(), Ack, self._name).position

    async def next_reply(self) -> object:
        """Return the next item, or None at the end."""
        try:
            async with asyncio.timeout(_REPLY_S):
                return await anext(self._replies, None)
        except TimeoutError:
            raise DeadlineExceeded(f"{self._name} does not answer", hint="see whether its bridge is frozen") from None

    async def carry(self, connection: TunnelConnection, leg: TunnelLeg) -> None:
        """Carry bytes until the call ends, or the connection leaves the leg."""
        self._outgoing.put_nowait(connection.items(leg))
        await _unless(leg.over, connection.receive(leg, self._replies))

    async def aclose(self) -> None:
        await self._replies.aclose()

    async def _items(self) -> AsyncIterator[Item]:
        while isinstance(outgoing := await self._outgoing.get(), LegHello):
            yield outgoing
        async for item in outgoing:
            yield item


class CallingEnd(ListeningEnd):
    """Carries each accepted connection to a serving end."""

    def _set_up(self, stack: contextlib.ExitStack) -> list[str]:
        self._servers: dict[str, RemoteEnd] = {}  # by id
        # The serving end and the token of each connection that may still be open there, although it has ended here.
        self._ended = collections.deque[tuple[str, bytes]](maxlen=2 * self.options.limit)
        return super()._set_up(stack)

    async def run(self) -> None:
        """Accept connections until the bridge stops, and then tell the serving ends."""
        await super().run()
        for server in self._servers.values():
            server.beat()

    async def _carry(self, program: ProgramSocket) -> None:
        call, token = await self._when_served(program, self._open)
        connection = TunnelConnection(self, program, token)
        assert call.server is not None
        try:
            await self._carry_legs(connection, call, self._server_of(call.server))
        except Error as error:
            connection.close(error)
        finally:
            connection.close(STOPPING)
            await call.aclose()
        if connection.last_writes:
            await asyncio.wait([connection.last_writes])

    # -- opening

    async def _open(self) -> tuple[_Call, bytes]:
        """Open a connection at the name's home, or else at any instance."""
        name = self.options.name
        if home := self.affinity.homes.get(name):
            wanted = home.ends[name]
            known = self._servers.get(wanted)
            try:
                server = known.greeting if known and known.connections else await self._search(wanted, home)
                return await self._open_at(_Call(self, self._target_of(server), wanted), home)
            except Error:
                # While the home has connections, only its own word moves them. Its node alone may have failed.
                latest = self.affinity.latest(home)
                if latest and name not in latest.refused:
                    raise
        return await self._open_at(_Call(self, name), home)

    async def _open_at(self, call: _Call, home: Greeting | None) -> tuple[_Call, bytes]:
        """Return the call with the token of its new connection. `home` is the name's home before the call."""
        async with contextlib.AsyncExitStack() as on_failure:
            on_failure.push_async_callback(call.aclose)
            server = await call.greet()
            if home is None:
                self.affinity.adopt(server)
            self._check_home(server, home)
            token = os.urandom(_TOKEN_BYTES)
            try:
                await self._send_hello(call, token)
                former = self._check_home(server, home)
            except Error as error:
                if UNOPENED not in error.facts:
                    self._ended.append((server.end, token))
                raise
            if former and not self.affinity.move(former, server):
                self.warn("a client's sockets reach different servers: no bridge takes all their names")
            on_failure.pop_all()
        return call, token

    def _check_home(self, server: Greeting, failed: Greeting | None) -> Greeting | None:
        """Return the home that `server` would replace. Raise if another connection has chosen a new home meanwhile."""
        home = self.affinity.homes.get(self.options.name)
        if home is None or home.bridge == server.bridge:
            return None
        if failed is None or home.bridge != failed.bridge:
            raise Unreachable("the client's other sockets use another bridge", hint="connect again")
        return home

    async def _send_hello(self, call: _Call, token: bytes = b"", leg: int = 0, position: int = 0) -> int:
        server = call.server
        assert server is not None
        ended = [] if leg else [it for it in self._ended if it[0] == server.end]
        hello = LegHello(
            caller=call.own,
            token=token,
            leg=leg,
            position=position,
            is_grouped=bool(self.affinity.group_at(server)),
            ended=tuple(token for _, token in ended),
        )
        position = await call.send_hello(hello)
        for each in set(ended).intersection(self._ended):
            self._ended.remove(each)
        if known := self._servers.get(server.end):
            known.on_greeting(server)
        return position

    # -- resuming

    async def _carry_legs(self, connection: TunnelConnection, first: _Call, server: RemoteEnd) -> None:
        server.add(connection)
        opened: tuple[_Call, int] | None = first, 0
        with contextlib.ExitStack() as on_break:
            on_break.callback(self._ended.append, (server.greeting.end, connection.token))
            while opened:
                async with contextlib.aclosing(opened[0]):
                    if not connection.closed.done() and await self._carry_leg(connection, server, *opened):
                        on_break.pop_all()
                        return
                resume = functools.partial(self._resume, connection, server)
                retrying = with_retries(resume, BACKOFF, when=lambda error: not isinstance(error, _FINAL))
                opened = await _unless(connection.closed, retrying)

    async def _carry_leg(self, connection: TunnelConnection, server: RemoteEnd, call: _Call, position: int) -> bool:
        """Return whether both ends have finished the connection."""
        assert call.server is not None
        connection.attach(leg := TunnelLeg((call.own.location, call.server.location)), position)
        try:
            await call.carry(connection, leg)
            return connection.leg is leg and connection.is_finished
        except _FINAL:
            raise
        except Error as error:
            leg.is_withdrawn = "withdrawn" in error.facts
            server.on_lost(leg, functools.partial(self._replace_legs, server))
            return False
        finally:
            connection.detach(leg)

    async def _resume(self, connection: TunnelConnection, server: RemoteEnd) -> tuple[_Call, int]:
        await server.heard.wait()  # one search serves all connections
        call = _Call(self, self._target_of(server.greeting), server.greeting.end)
        try:
            await call.greet()
            connection.leg_number += 1
            return call, await self._send_hello(call, connection.token, connection.leg_number, connection.position)
        except BaseException:
            server.heard.clear()
            await call.aclose()
            raise

    # -- following the serving ends

    def _server_of(self, greeting: Greeting) -> RemoteEnd:
        if greeting.end not in self._servers:
            server = self._servers[greeting.end] = RemoteEnd(self, greeting)
            self.affinity.servers.add(server)
            self.in_background(self._follow(server))
        return self._servers[greeting.end]

    async def _follow(self, server: RemoteEnd) -> None:
        """Search for a serving end whenever its legs are in doubt, or it has yet to learn of ended connections."""
        wanted = server.greeting.end

        def check() -> None:
            route = server.route
            is_stale = any(it.leg is None or it.leg.route != route for it in server.connections)
            if is_stale or server.is_silent or any(end == wanted for end, _ in self._ended):
                self.in_background(self._replace_legs(server))

        await server.watch(check)
        del self._servers[wanted]
        self.affinity.servers.remove(server)
        check()

    async def _replace_legs(self, server: RemoteEnd) -> None:
        """Find a serving end, and leave the legs whose route is outdated."""
        with contextlib.suppress(Error):
            await self._search(server.greeting.end, server.greeting)
            if self.loop.time() - server.carried_at > _DEAD_LEGS_S:
                server.carried_at = self.loop.time()
                self.extra_epochs += 1
            for connection in server.connections:
                if connection.leg is not None and connection.leg.route != server.route:
                    connection.detach(connection.leg)

    async def _search(self, wanted: str, known: Greeting) -> Greeting:
        """Return the greeting of one serving end. Call all nodes of the name at once, because any may hang."""
        name = self.options.name
        targets = {name}
        if known.cluster == self.client.cluster:
            targets = {f"{name}@{it['id']}" for it in await find_instances(self.client, name, _REPLY_S)}
        probes = [start_task(self._probe(it, wanted)) for it in targets]
        try:
            for probe in asyncio.as_completed(probes):
                if found := await probe:
                    return found
        finally:
            await cancel_all(*probes)
        raise Unreachable(f"the bridge of the client's other sockets does not offer {name}", hint="see its log")

    async def _probe(self, target: str, wanted: str) -> Greeting | None:
        call = _Call(self, target, wanted)
        with contextlib.suppress(Error):
            async with contextlib.aclosing(call):
                await call.greet()
                await self._send_hello(call)
                await call.next_reply()  # a cancelled call would count as an error of the service
                return call.server
        known = self._servers.get(wanted)
        if known and call.server and call.server.end != wanted and call.server.place == known.greeting.place:
            known.succeeded.set()
        return None

    def _target_of(self, server: Greeting) -> str:
        name = self.options.name
        return f"{name}@{server.location.node}" if server.cluster == self.client.cluster else name


async def _unless[T](ended: "asyncio.Future[Any]", work: Coroutine[Any, Any, T]) -> T | None:
    """Return the result of `work`. If `ended` is done first, cancel the work, and return None."""
    task = start_task(work)
    try:
        await asyncio.wait([task, ended], return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_all(task)
    return None if task.cancelled() else task.result()
