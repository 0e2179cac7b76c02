"""The serving end of a tunnel: it offers the name, dials its program, and keeps each connection between its legs."""

import asyncio
import contextlib
import itertools
import logging
import zlib
from collections.abc import AsyncIterator
from typing import Any, Final

from fdn.bridge.tunnels.connection import TunnelConnection, TunnelLeg
from fdn.bridge.tunnels.messages import RESUMABLE, UNOPENED, Ack, Greeting, Item, LegHello, expect
from fdn.bridge.tunnels.program_socket import ProgramSocket
from fdn.bridge.tunnels.remote_end import RemoteEnd
from fdn.bridge.tunnels.tunnel_end import TunnelEnd
from fdn.client.handlers import ClientContext
from fdn.errors import BadRequest, Conflict, Denied, Error, Overloaded, Unreachable
from fdn.system_requests.retry import with_retries

__all__ = ("ServingEnd",)

_log = logging.getLogger(__name__)
_PROBE_S: Final = 0.1
_CALLS_PER_CONNECTION: Final = 8  # its old and new legs, and searches; a node balances by the used share of all calls


class ServingEnd(TunnelEnd):
    """Passes each connection of a name to a program."""

    def _set_up(self, stack: contextlib.ExitStack) -> list[str]:
        self._connections: dict[bytes, TunnelConnection] = {}  # by token
        self._callers: dict[str, RemoteEnd] = {}  # by id
        self._turns = itertools.count(1)
        self._dialling = 0
        self._has_logged_feeds = False
        self._probing: asyncio.Task[None] | None = None  # runs while the program refuses connections
        self.affinity.ends.setdefault(self.options.name, self.client.id)
        return [*map(str, self.options.endpoints)]

    async def run(self) -> None:
        """Offer the name until the bridge stops."""
        await self.run_until_stopped(self._offer)

    def warn_of_break(self, reason: object) -> None:
        """Log that a connection has ended before its programs have ended it."""
        self.warn("a connection of %s is reset, and may have lost messages: %s", self.options.name, reason)

    async def _offer(self) -> None:
        """Offer the name until the program refuses a connection. Other instances then get the next connections."""
        await self.until(lambda: not self._probing or self.programs)
        if self.is_stopping:
            return
        name = self.options.name
        concurrency = _CALLS_PER_CONNECTION * self.options.limit
        try:
            async with await self.client.serve(name, self._serve, concurrency=concurrency) as service:
                _log.info("%s offers %s", self, name)
                self.affinity.refusing.discard(self.client.id)
                # Open connections need the offer in order to resume.
                await self.run_while(service.wait(), lambda: not self._probing or self.programs)
                if self.is_stopping:
                    for caller in self._callers.values():
                        caller.beat()
                    await self.until(lambda: not self.programs, outlasts_stop=True)
                await self.client.ping()  # a withdrawal would overtake the ends of the calls
        except Denied as error:
            self.affinity.refusing.add(self.client.id)
            for caller in self._callers.values():
                caller.break_all(error)
            raise
        _log.info("%s has withdrawn %s", self, name)

    async def _serve(
        self, items: AsyncIterator[Any], context: ClientContext, wanted: str | None = None
    ) -> AsyncIterator[Item]:
        """Handle one streaming call. `wanted` is the id of the only end that the caller accepts."""
        if RESUMABLE not in context.headers:
            hint = "call it through `fdn bridge --tunnel` of this version"
            raise BadRequest(f"{self.options.name} is a tunnel, and this call does not speak its protocol", hint=hint)
        yield (greeting := self.greeting())
        if wanted not in (None, greeting.end):
            return
        hello = expect(await anext(items, None), LegHello, self.options.name)
        self._on_hello(hello)
        if not hello.token:
            yield Ack(0)
            return
        connection = self._resume(hello) if hello.leg else await self._open(hello)
        caller = self._callers[hello.caller.end]
        connection.attach(leg := TunnelLeg((greeting.location, hello.caller.location)), hello.position)
        receiving = self.in_background(self._receive(connection, leg, items))
        try:
            yield Ack(connection.position)
            async for item in connection.items(leg):
                yield item
            if connection.leg is leg:
                # The calling end ends its items when it has the last `Ack`. Until then, it may have to resume.
                await asyncio.wait([receiving, leg.over], return_when=asyncio.FIRST_COMPLETED)
        finally:
            # `receiving` first takes the step in which it reads the cause of a cancellation.
            self.loop.call_soon(receiving.cancel)
            self.loop.call_soon(self._leave, caller, connection, leg)

    def _leave(self, caller: RemoteEnd, connection: TunnelConnection, leg: TunnelLeg) -> None:
        if connection.leg is leg:
            connection.detach(leg)
            caller.on_lost(leg)

    async def _receive(self, connection: TunnelConnection, leg: TunnelLeg, items: AsyncIterator[Any]) -> None:
        try:
            await connection.receive(leg, items)
        except BadRequest as error:
            connection.close(error)
        except Error as error:
            leg.is_withdrawn = "withdrawn" in error.facts
            return  # the call has failed, which also cancels its handler
        if connection.leg is leg and connection.is_finished:
            connection.close("both programs have closed it")

    def _on_hello(self, hello: LegHello) -> None:
        if caller := self._callers.get(hello.caller.end):
            caller.on_greeting(hello.caller)
        for token in self._connections.keys() & hello.ended:
            self._connections[token].close("the calling bridge has closed it")

    def _resume(self, hello: LegHello) -> TunnelConnection:
        connection = self._connections.get(hello.token)
        caller = self._callers.get(hello.caller.end)
        if connection is None or connection.closed.done() or caller is None or connection not in caller.connections:
            raise Conflict("the serving bridge has closed the connection", hint="connect again")
        if hello.leg <= connection.leg_number:
            raise Unreachable("a newer call carries the connection", hint="use that call")
        connection.leg_number = hello.leg
        return connection

    async def _open(self, hello: LegHello) -> TunnelConnection:
        await self._close_predecessors(hello.caller)
        turn = zlib.crc32(hello.caller.bridge.encode()) if hello.is_grouped else next(self._turns)
        try:
            program = await self._dial(turn)
        except Error as error:
            error.facts[UNOPENED] = True
            raise
        connection = self._connections[hello.token] = TunnelConnection(self, program, hello.token)
        connection.closed.add_done_callback(lambda _: self._connections.pop(hello.token, None))
        if (caller := self._callers.get(hello.caller.end)) is None:
            caller = self._callers[hello.caller.end] = RemoteEnd(self, hello.caller)
            self.in_background(self._watch(caller, is_grouped=hello.is_grouped))
        caller.add(connection)
        return connection

    async def _watch(self, caller: RemoteEnd, *, is_grouped: bool) -> None:
        # The addresses of a group are alternative servers, each with a feed of its own.
        await (caller.watch() if is_grouped else caller.watch(lambda: self._log_unheard_feeds(caller)))
        del self._callers[caller.greeting.end]

    def _log_unheard_feeds(self, caller: RemoteEnd) -> None:
        """Log once that a SUB hears one address. It is no warning, because replicas and standbys are correct."""
        if self._has_logged_feeds or len(self.options.endpoints) == 1:
            return
        if any(it.program.exchange.local_type in (b"PUB", b"XPUB") for it in caller.connections):
            self._has_logged_feeds = True
            advice = "unless they are replicas, give each PUB its own name, and connect the SUB to each"
            self.log(logging.INFO, "a SUB hears only one of the PUBs behind %s; %s", self.options.name, advice)

    async def _close_predecessors(self, newcomer: Greeting) -> None:
        """End the connections that a new calling end may replace. A ROUTER ignores a second peer with one identity."""
        if newcomer.end in self._callers:
            return
        for caller in [it for it in self._callers.values() if it.greeting.place == newcomer.place]:
            await caller.challenge()
        if verdicts := [it.verdict for it in self._callers.values() if it.verdict]:
            await asyncio.wait(verdicts)

    async def _dial(self, turn: int) -> ProgramSocket:
        """Connect to the program. `turn` selects the first address to try."""
        if self.is_stopping:
            raise Unreachable("the serving bridge stops", hint="connect again")
        if len(self.programs) + self._dialling >= self.options.limit:
            raise Overloaded(f"the serving bridge has limit={self.options.limit} connections", hint="raise limit=")
        endpoints = self.options.endpoints
        first = turn % len(endpoints)
        self._dialling += 1
        try:
            return await self.dial_any(endpoints[first:] + endpoints[:first])
        except Unreachable as error:
            self.warn("%s", error.message)
            self.affinity.refusing.add(self.client.id)
            self._probing = self._probing or self.in_background(self._probe())
            self.changed.set()
            raise
        finally:
            self._dialling -= 1

    async def _probe(self) -> None:
        (await with_retries(lambda: self.dial_any(self.options.endpoints), _PROBE_S)).close()
        self.affinity.refusing.discard(self.client.id)
        self._probing = None
        self.changed.set()
