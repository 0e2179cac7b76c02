"""The base classes of a tunnel's ends: their identity, their stop, and the accepting of connections."""

import abc
import asyncio
import contextlib
import contextvars
import hashlib
import os
import socket
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any, Final

from fdn.bridge.bridge_end import UNSERVED_S, BridgeEnd
from fdn.bridge.listeners import dial, listen
from fdn.bridge.options import BridgeOptions
from fdn.bridge.tunnels.affinity import Affinity
from fdn.bridge.tunnels.messages import Greeting, Location
from fdn.bridge.tunnels.program_socket import ProgramSocket
from fdn.client.client import Client
from fdn.errors import Error, NotFound, Unreachable, is_outage
from fdn.scopes.background import TaskSet, cancel_all, start_task
from fdn.system_requests.retry import with_retries
from fdn.transports.endpoint import Endpoint
from fdn.values.backoff import Backoff

__all__ = ("BACKOFF", "ListeningEnd", "TunnelEnd")

BACKOFF: Final = Backoff(0.02, 0.5)
_CHUNK_BYTES: Final = 256 * 1024
_DIAL_S: Final = 1.0  # the timeout for one address of a program
_ACCEPT_PAUSE_S: Final = 0.1
_CLOSING_S: Final = 0.5  # the last part of a stop, in which the programs answer their end of file


class TunnelEnd(BridgeEnd, abc.ABC):
    """One end of a tunnel. `stack` closes it.

    Attributes:
        buffer: The space for one read, which all connections share.
        programs: The open connections. Each has a test for whether bytes are under way elsewhere.
        extra_epochs: Raising it replaces all legs.
    """

    def __init__(
        self, options: BridgeOptions, stack: contextlib.AsyncExitStack, client: Client, affinity: Affinity
    ) -> None:
        super().__init__(options)
        self.client = client
        self.affinity = affinity
        self.buffer = memoryview(bytearray(_CHUNK_BYTES))
        self.programs: dict[ProgramSocket, Callable[[], object]] = {}
        self.extra_epochs = 0
        self._background = TaskSet()
        self._replies_until = 0.0
        self.addresses = self._set_up(stack.enter_context(contextlib.ExitStack()))
        self._place = hashlib.sha256(os.fsencode(f"{socket.gethostname()} {self.address}")).hexdigest()[:16]

    @abc.abstractmethod
    def _set_up(self, stack: contextlib.ExitStack) -> list[str]:
        """Prepare the end, and return its addresses. Raise `ConfigError` if one cannot be bound."""

    @abc.abstractmethod
    async def run(self) -> None:
        """Carry connections until the bridge stops."""

    @property
    def location(self) -> Location:
        """This end's present node."""
        return Location(self.client.connections + self.extra_epochs, self.client.node_id)

    def greeting(self) -> Greeting:
        """Return this end's description for a remote end."""
        ends = {} if self.options.binds else self.affinity.ends
        return Greeting(
            end=self.client.id,
            bridge=self.affinity.bridge,
            place=self._place,
            cluster=self.client.cluster,
            location=self.location,
            is_stopping=self.is_stopping,
            ends=ends,
            refused=tuple(name for name, end in ends.items() if self.is_stopping or end in self.affinity.refusing),
        )

    def in_background(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Start a task that `stop` cancels at its end. It inherits neither the deadline nor the headers of a call."""
        return self._background.keep(start_task(work, self.loop, context=contextvars.Context()))

    def add(self, program: ProgramSocket, is_busy: Callable[[], object]) -> None:
        """Count a connection as open until `remove`, so that a stop ends it."""
        self.programs[program] = is_busy
        if self.is_stopping:
            self.in_background(program.wind_down(self._replies_until, is_busy))

    def remove(self, program: ProgramSocket) -> None:
        """Forget a closed connection."""
        del self.programs[program]
        self.changed.set()

    def warn_of_break(self, reason: object) -> None:
        """Log that a connection has ended before its programs have ended it."""
        self.warn("a connection to %s has broken, and may have lost messages: %s", self.options.name, reason)

    async def stop(self, grace_s: float) -> None:
        """Send each program an end of file at a pause, and wait until the programs close, within `grace_s`."""
        self._replies_until = self.loop.time() + max(grace_s - _CLOSING_S, grace_s / 2)
        for program, is_busy in self.programs.items():
            self.in_background(program.wind_down(self._replies_until, is_busy))
        await super().stop(grace_s)
        await cancel_all(*self._background)

    async def dial_any(self, endpoints: Iterable[Endpoint]) -> ProgramSocket:
        """Connect to the first address that accepts, or raise `Unreachable`."""
        causes = []
        for endpoint in endpoints:
            try:
                async with asyncio.timeout(_DIAL_S):
                    return ProgramSocket(self, await dial(endpoint))
            except OSError as error:
                cause = os.strerror(error.errno) if error.errno and error.errno > 0 else str(error) or "no answer"
                causes.append(f"{endpoint}: {cause}")
        raise Unreachable(f"no program accepts connections at {', '.join(causes)}", hint="start the program")


class ListeningEnd(TunnelEnd):
    """An end to which programs connect."""

    def _set_up(self, stack: contextlib.ExitStack) -> list[str]:
        self._listeners = dict(listen(it, stack) for it in self.options.endpoints)
        self._accepted = 0  # the open and the waiting connections
        return [*self._listeners.values()]

    @abc.abstractmethod
    async def _carry(self, program: ProgramSocket) -> None:
        """Carry one connection to its end. Raise an `Error` only if it has reached no server."""

    async def run(self) -> None:
        """Accept connections until the bridge stops."""
        # The condition is always true, so only the bridge's stop ends `run_while`.
        await asyncio.gather(*(self.run_while(self._accept(it), lambda: True) for it in self._listeners))
        for listener in self._listeners:
            listener.close()

    async def _when_served[T](self, program: ProgramSocket, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeat an attempt to reach a server within `timeout`, while the program waits."""
        begun_at = self.loop.time()

        def is_retryable(error: Error) -> bool:
            if self.is_stopping or not (isinstance(error, NotFound) or is_outage(error)) or program.is_abandoned():
                return False
            if self.loop.time() - begun_at >= UNSERVED_S:
                self.warn("connections wait for %s: %s", self.options.name, error)
            return True

        return await with_retries(attempt, BACKOFF, when=is_retryable, limit_s=self.client.timeout)

    async def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                connection, _ = await self.loop.sock_accept(listener)
            except OSError as error:
                self.warn("a connection cannot be accepted: %s", error)
                await asyncio.sleep(_ACCEPT_PAUSE_S)
                continue
            self._accepted += 1
            self.spawn(self._handle(ProgramSocket(self, connection)))
            await asyncio.sleep(0)  # a flood of connections must not starve the open ones
            if self._accepted >= self.options.limit:
                self.warn("further connections wait, because limit=%d are open", self.options.limit)
                await self.until(lambda: self._accepted < self.options.limit)

    async def _handle(self, program: ProgramSocket) -> None:
        try:
            await self._carry(program)
        except Error as error:
            is_waiting = isinstance(error, NotFound) or is_outage(error)
            if not (is_waiting and (self.is_stopping or program.is_abandoned())):
                self.warn("a connection to %s is closed: %s", self.options.name, error)
        finally:
            program.close(is_broken=True)
            self._accepted -= 1
            self.changed.set()
