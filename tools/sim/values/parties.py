"""The cluster of `sim values`: one node or client of each of the four classes, behind one asynchronous interface."""

import asyncio
import contextlib
import inspect
import tempfile
from collections.abc import AsyncIterator, Callable
from typing import Any, Final

import fdn
import fdn.sync
from fdn.settings import CallSettings

__all__ = ("CLASSES", "NODES", "PATIENCE_S", "Party", "meet", "running")

NODES: Final = ("Node", "sync.Node")
CLASSES: Final = (*NODES, "Client", "sync.Client")
PATIENCE_S: Final = 30.0  # after which a value counts as lost
_LOOPBACK: Final = "tcp://127.0.0.1:0"


class Party:
    """A sender and receiver of one class.

    Attributes:
        app: The tasks, workflows and actors of this party. A node starts with it.
        api: The node or client, while the cluster runs.
        casting: Held for each cast, so that `flush` reports on that cast alone.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_node = name in NODES
        self.is_blocking = name.startswith("sync.")
        self.app = fdn.App(name.lower().replace(".", "-"))
        self.api: Any = None
        self.casting = asyncio.Lock()

    async def do(self, function: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Call a method of `api`, or of one of its handles, and return the result."""
        if self.is_blocking:
            return await asyncio.to_thread(function, *args, **options)
        result = function(*args, **options)
        return await result if inspect.isawaitable(result) else result

    async def first(self, events: Any) -> Any:
        """Return the first event of a subscription or a replay, or None at its end."""
        if self.is_blocking:
            return await asyncio.to_thread(next, iter(events), None)
        return await anext(aiter(events), None)


@contextlib.asynccontextmanager
async def running(parties: dict[str, Party]) -> AsyncIterator[None]:
    """Start the parties. Each node has one client, so values take local and remote paths."""
    node, blocking_node, client, blocking_client = (parties[it] for it in CLASSES)
    node.app.stream("stored", ["stored.>"])
    settings: dict[str, Any] = {"bind": _LOOPBACK, "calls": CallSettings(timeout_s=PATIENCE_S)}
    async with contextlib.AsyncExitStack() as stack:
        data_dir = stack.enter_context(tempfile.TemporaryDirectory(prefix="fdn-values-"))
        node.api = await stack.enter_async_context(fdn.Node(node.app, name="one", data_dir=data_dir, **settings))
        blocking_node.api = await asyncio.to_thread(
            fdn.sync.Node, blocking_node.app, name="two", join=[node.api.endpoint], stateless=True, **settings
        )
        stack.push_async_callback(asyncio.to_thread, blocking_node.api.close)
        await asyncio.to_thread(blocking_node.api.start)
        client.api = await stack.enter_async_context(fdn.Client(blocking_node.api.endpoint, timeout=PATIENCE_S))
        blocking_client.api = fdn.sync.Client(node.api.endpoint, timeout=PATIENCE_S)
        stack.push_async_callback(asyncio.to_thread, blocking_client.api.close)
        yield


async def meet(parties: dict[str, Party]) -> None:
    """Wait until each party reaches the services that the others have declared so far."""
    for number, party in enumerate(parties.values()):
        await party.do(party.api.serve, f"ready{number}", lambda: None)
    async with asyncio.timeout(PATIENCE_S):
        for party in parties.values():
            for number in range(len(parties)):
                await _reach(party, f"ready{number}")


async def _reach(party: Party, service: str) -> None:
    while True:
        with contextlib.suppress(fdn.NotFound):
            await party.do(party.api.call, service)
            return
        await asyncio.sleep(0.01)
