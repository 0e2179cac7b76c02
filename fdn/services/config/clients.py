"""`client.config(Shop)`: a section of the live configuration on a client, whose `now` follows the cluster."""

import logging
import os
import threading
from collections.abc import Awaitable
from typing import Any, Final, TypeVar

from fdn.client.awaitables import resolved
from fdn.client.client_methods import CoordinationDriver
from fdn.client.port import ClientPort
from fdn.errors import Error, NotFound
from fdn.receiving.on_threads import run_at_once
from fdn.services.config.api import ClusterConfig
from fdn.services.config.declaration import Config
from fdn.services.config.requests import ConfigRelease, ConfigWrite
from fdn.services.config.schema import ConfigSchema
from fdn.sync import Client

__all__ = ("config",)

_log = logging.getLogger(__name__)
_C = TypeVar("_C", bound=Config)
_FRESH_S: Final = 1.0  # the age up to which the result of `get` serves as the first `now`


def config(port: ClientPort, section: type[_C]) -> ClusterConfig[_C]:
    """Return a section of the live configuration: `client.config(Shop).now.timeout_s`.

    Raises:
        ConfigError: The class is invalid.
    """
    return port.cached_handle(section, lambda _: _ClientConfig[_C](ConfigSchema(section), port))


class _ClientConfig(ClusterConfig[_C]):
    """A client's handle of one section. It watches the section from the first read of `now` until the client closes."""

    def __init__(self, schema: ConfigSchema, port: ClientPort) -> None:
        super().__init__(schema, port, _RetryingConfigPort(port.client))
        self._client, self._spawn = port.client, port.spawn
        self._fetched: tuple[float, _C] | None = None  # the client's clock, and the snapshot
        self._is_watching = False
        self._starting = threading.Lock()
        self._pid = os.getpid()
        self._fork_locks: dict[int, threading.Lock] = {}  # by process id

    @property
    def now(self) -> _C:  # type: ignore[override]
        if self._pid != os.getpid():
            self._follow_after_fork()
        if self._fetched is None or not self._is_watching:
            return self._start_watch()
        return self._fetched[1]

    async def get(self) -> _C:
        self._fetched = fetched = self._client._clock(), await super().get()
        return fetched[1]

    async def _write(self, request: ConfigWrite[ConfigRelease]) -> ConfigRelease:
        release = await super()._write(request)
        self._fetched = await self._refreshed() if self._is_watching else None
        return release

    async def _refreshed(self) -> tuple[float, _C] | None:
        """Fetch the snapshot again, so that a writer reads its own write, as it does on a node."""
        try:
            await self.get()
        except Error as error:
            _log.info("cannot reread %s; the watch will deliver the change: %s", self._schema.name, error)
        return self._fetched

    def _follow_after_fork(self) -> None:
        """In a forked child, continue the parent's watch with a blocking client of this process."""
        pid = os.getpid()
        # A new lock, because a thread of the parent may have held the inherited one.
        with self._fork_locks.setdefault(pid, threading.Lock()):
            if self._pid == pid:
                return
            self._starting = threading.Lock()
            if self._fetched is not None and not self._client._in_memory:
                self._client = self._blocking_client()
                self._spawn = self._client._port.spawn
                self._watch_port = _RetryingConfigPort(self._client)
                try:
                    self._fetched = self._client._clock(), self._fetch_with(self._client)
                except Error as error:
                    _log.warning("%s keeps its values from before the fork for now: %s", self._schema.name, error)
                self._is_watching = True
                self._spawn(self._run_watch)
            self._pid = pid

    def _start_watch(self) -> _C:
        """Return the first snapshot, and start the background watch unless another thread has started it."""
        with self._starting:
            if self._fetched is None or not self._is_watching:
                self._fetched = self._client._clock(), self._first_snapshot()
                self._is_watching = True
                self._spawn(self._run_watch)
            return self._fetched[1]

    def _first_snapshot(self) -> _C:
        """Return a snapshot synchronously: a recently fetched one, or else one from a blocking request.

        An asyncio client cannot wait for its own event loop here, so it opens a temporary blocking client.
        """
        client, known = self._client, self._fetched
        if known is not None and (client._clock() - known[0] < _FRESH_S or (client._in_memory and not client._BLOCKS)):
            return known[1]
        if client._BLOCKS:
            return self._fetch_with(client)
        if client._in_memory:
            raise Error(
                f"this client has not fetched the section {self._schema.name}, and cannot block an in-memory cluster",
                hint="call `await client.config(...).get()` once before reading `now`",
            )
        with self._blocking_client() as blocking:
            return self._fetch_with(blocking)

    def _blocking_client(self) -> Client:
        client = self._client
        seeds = dict.fromkeys((client.endpoint, *client._seeds))
        return Client(*seeds, cluster=client.cluster, timeout=client.timeout, key_file=client.key_file)

    def _fetch_with(self, blocking: CoordinationDriver[Any]) -> _C:
        return run_at_once(ClusterConfig[_C](self._schema, blocking._port).get)

    async def _run_watch(self) -> None:
        try:
            async for snapshot in ClusterConfig[_C](self._schema, self._watch_port).watch():
                self._fetched = self._client._clock(), snapshot
        except Error as error:
            if not self._client._operations.closed:
                _log.warning("the watch of %s has ended; the next `now` asks again: %s", self._schema.name, error)
        finally:
            self._is_watching = False


class _RetryingConfigPort(ClientPort):
    """A port that retries a request through outages, and never reopens a closed client."""

    async def send(self, name: str, payload: Any, timeout_s: float | None = None) -> Any:
        def attempt(wait_s: float) -> Awaitable[Any]:
            return resolved(self.client._run_steps(self.client._operations.request_if_open(name, payload, timeout_s)))

        self.declare_retried(name)
        # NotFound: all nodes that declare the section are restarting.
        return await self.poll(attempt, when=lambda it: self.may_recover(it) or isinstance(it, NotFound))
