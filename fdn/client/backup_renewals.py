"""Renews short leases through other nodes while the client's node is silent.

A client leaves a frozen node only after its heartbeats have failed, and a short lease does not last that long. Leaving
sooner would fail the open calls at a node that has only paused. So a second client renews such leases meanwhile.
"""

import contextlib
import threading
from collections.abc import AsyncIterator
from typing import Any

from fdn.client.awaitables import resolved
from fdn.client.port import ClientPort

__all__ = ("BackupConnection",)


class BackupConnection:
    """The second client that the overdue leases of one client share. It is open only while a lease uses it."""

    def __init__(self, port: ClientPort) -> None:
        self._port = port
        self._lock = threading.Lock()  # a blocking client renews each lease on a thread
        self._client: Any = None
        self._users = 0

    def others(self) -> list[str]:
        """Return the known endpoints, without that of the client's node."""
        connection = self._port.client._core.connection
        return connection.addresses.candidates(connection.addresses.remembered, connection.endpoint)

    @contextlib.asynccontextmanager
    async def opened(self, endpoints: list[str], timeout_s: float) -> AsyncIterator[ClientPort]:
        """Yield the port of the second client. Its first user chooses the endpoints, and the timeout for dialling."""
        with self._lock:
            client = self._client = self._client or self._new_client(endpoints, timeout_s)
            self._users += 1
        try:
            yield client._port
        finally:
            with self._lock:
                self._users -= 1
                if is_last := not self._users:
                    self._client = None
            if is_last:
                await resolved(client.close())

    def _new_client(self, endpoints: list[str], timeout_s: float) -> Any:
        main = self._port.client
        client = main._make_sibling(*endpoints, timeout=timeout_s)
        if main._in_memory:
            from fdn.client.memory_socket import share_host

            share_host(client, main.id)
        return client
