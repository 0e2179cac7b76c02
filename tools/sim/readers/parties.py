"""The nodes and clients of `sim readers`, on the in-memory network of a test cluster, and their tasks or threads."""

import asyncio
import concurrent.futures
import inspect
import threading
import time
from collections.abc import Callable
from typing import Any, Final

import fdn
import fdn.sync
from fdn.settings import CallSettings
from fdn.testing import Cluster
from fdn.transports.memory import MemoryTransport
from fdn.transports.simulated_connections import NetworkHost

__all__ = ("CLASSES", "HUB", "PATIENCE_S", "Party", "Tasks", "Threads")

CLASSES: Final = ("Node", "Client", "sync.Node", "sync.Client")
HUB: Final = "hub"  # the node that publishes and stores, and never fails
PATIENCE_S: Final = 30.0  # without progress, after which an event counts as lost, and a program as hung
_POOL_THREADS: Final = 6  # each of three readers may block one


class Tasks:
    """What a form needs of asyncio."""

    sleep = staticmethod(asyncio.sleep)
    flag = asyncio.Event
    on_thread: Any = staticmethod(asyncio.to_thread)

    def start(self, function: Callable[..., Any], *args: Any) -> Any:
        """Start a task."""
        return asyncio.create_task(function(*args))

    submit = on_helper = start

    def close(self) -> None:
        """Do nothing, because tasks need no pool."""


class Threads:
    """What a form needs of threads."""

    sleep = staticmethod(time.sleep)
    flag = threading.Event

    def __init__(self) -> None:
        self._pool = concurrent.futures.ThreadPoolExecutor(_POOL_THREADS)
        self.submit = self._pool.submit

    @staticmethod
    def start(function: Callable[..., Any], *args: Any) -> Any:
        """Start a thread, and return the future of its result."""
        future: concurrent.futures.Future[Any] = concurrent.futures.Future()
        future.set_running_or_notify_cancel()

        def run() -> None:
            try:
                future.set_result(function(*args))
            except BaseException as error:
                future.set_exception(error)

        threading.Thread(target=run, daemon=True).start()
        return future

    def on_helper(self, function: Callable[..., Any], *args: Any) -> None:
        """Run a job of the pool, and wait for it."""
        self.submit(function, *args).result()

    def on_thread(self, function: Callable[[], Any]) -> None:
        """Run a function on a new thread, and wait for it."""
        self.start(function).result()

    def close(self) -> None:
        """Let the pool's threads end."""
        self._pool.shutdown(wait=False)


class Party:
    """A node or client that several programs share.

    Attributes:
        api: The node or client, after `start`.
        is_dead: Whether it has crashed. Its programs still run, but they finish no work and reach no node.
        is_closing: Whether its close has begun.
    """

    def __init__(self, cluster: Cluster, kind: str, name: str) -> None:
        self._cluster = cluster
        self._kind = kind
        self._name = name
        self._transports: list[MemoryTransport] = []
        self.is_blocking = kind.startswith("sync.")
        self.is_dead = False
        self.is_closing = False
        self.api: Any = None

    async def start(self) -> None:
        """Join the hub."""
        cluster = self._cluster
        hub = cluster[HUB]
        if self._kind == "Node":
            self.api = await cluster.start(self._name, stateless=True, data_dir="")
        elif self._kind == "Client":
            self.api = cluster.client(HUB, name=self._name)
            await self.api.connect()
        elif self._kind == "sync.Client":
            self.api = fdn.sync.Client(hub.endpoint, timeout=PATIENCE_S)
            cluster.network.clients[self.api.id] = NetworkHost(self._name)
            await self.do(self.api.connect)
        else:
            place: dict[str, Any] = {"name": self._name, "bind": f"memory://{self._name}", "join": [hub.endpoint]}
            if self._name == "crash":  # its close reaches nobody
                place |= {"drain_timeout_s": 0.1, "stop_timeout_s": 0.1}
            self.api = fdn.sync.Node(
                stateless=True, calls=CallSettings(timeout_s=PATIENCE_S), transport=self._transport, **place
            )
            await self.do(self.api.start)

    async def do(self, function: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Call a method of `api`, or of one of its handles, and return the result."""
        if self.is_blocking:
            return await asyncio.wrap_future(Threads.start(lambda: function(*args, **options)))
        result = function(*args, **options)
        return await result if inspect.isawaitable(result) else result

    async def crash(self) -> None:
        """End all connections without a word, as the death of a process does."""
        self.is_dead = True
        if self._kind == "Node":
            self._cluster.kill(self._name)
        elif self._kind == "sync.Node":
            for it in self._transports:
                await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(it.close(), it.loop))
        else:
            self._cluster.network.cut(self._name, HUB)
            self.reset()

    def reset(self) -> None:
        """Reset all connections, which loses the messages in flight."""
        self._cluster.network.reset(self._name, HUB)

    async def close(self) -> None:
        """Close in order."""
        self.is_closing = True
        if not (self.is_dead and self._kind == "Node"):
            await self.do(self.api.close)

    def _transport(self, loop: asyncio.AbstractEventLoop, limits: Any, keys: Any) -> MemoryTransport:
        self._transports.append(MemoryTransport(self._cluster.network, loop, limits, keys, NetworkHost(self._name)))
        return self._transports[-1]
