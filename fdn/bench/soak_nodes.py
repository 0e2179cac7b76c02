"""Many real nodes in one process, as `tools soak` orders them about.

Times are those of the system's monotonic clock, which all processes of a machine share.
"""

import asyncio
import os
import resource
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from fdn.bench.worker import orders_on_loop
from fdn.hosting.processes.leash import die_with
from fdn.node import Node

__all__ = ("host",)

_CLUSTER: Final = "fdn-soak"
_LOOK_S: Final = 0.01  # for news, which takes that long
_LOOK_AROUND_S: Final = 0.1  # at all members of all nodes: ten times as often would take a processor by itself
_AT_ONCE: Final = 4  # nodes of this process that are starting: more keep those that run from answering in time


async def host(settings: Mapping[str, Any]) -> None:
    """Start nodes, watch what they know, and stop them, as ordered. `settings` are those of every node."""
    die_with(os.getppid())  # a measurement that is killed must not leave a cluster behind
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))

    nodes = _Nodes(settings)
    try:
        await orders_on_loop({}, lambda order: getattr(nodes, order.pop("order"))(**order))
    finally:
        await nodes.stop()


class _Nodes:
    def __init__(self, settings: Mapping[str, Any]) -> None:
        self._settings = settings
        self._nodes: list[Node] = []

    async def start(self, binds: Mapping[str, str], join: list[str]) -> dict[str, Any]:
        """Start nodes (name to endpoint); returns where the first listens."""
        turns = asyncio.Semaphore(_AT_ONCE)

        async def start_one(name: str, bind: str) -> Node:
            async with turns:
                # Their control planes share this loop: two threads more for each node would only fight for two cores.
                node = Node(
                    name=name, bind=bind, cluster=_CLUSTER, join=tuple(join), control="inline", **self._settings
                )
                await node.start()
                return node

        self._nodes += await asyncio.gather(*(start_one(name, bind) for name, bind in binds.items()))
        return {"endpoint": self._nodes[0].endpoint}

    async def see(self, count: int, within_s: float) -> dict[str, Any]:
        """Wait until each of our nodes can talk to `count` members, itself included, and holds no other alive."""

        def sees(node: Node) -> bool:
            living = [member for member in node.members() if member.status in ("alive", "suspect")]
            return len(living) == count and all(member.reachable for member in living)

        return await self._all(sees, within_s, _LOOK_AROUND_S)

    async def offer(self, name: str) -> dict[str, Any]:
        """Our first node begins to serve this."""
        at = time.monotonic()
        self._nodes[0].serve(name, _nothing)
        return {"node": self._nodes[0].id, "at": at}

    async def hear(self, node: str, name: str, within_s: float) -> dict[str, Any]:
        """Wait until all our nodes know that `node` serves this."""
        return await self._all(
            lambda one: any(offer.name == name for offer in one.offers().get(node, ())), within_s, _LOOK_S
        )

    async def sent(self) -> dict[str, Any]:
        """Bytes and messages that the control planes of our nodes received since their start."""
        messages = size = 0
        for node in self._nodes:
            for listener in (await node.stats()).control.listeners.values():
                messages += listener.messages_received
                size += listener.bytes_received
        return {"messages": messages, "bytes": size}

    async def stop(self) -> dict[str, Any]:
        await asyncio.gather(*(node.stop() for node in self._nodes))
        self._nodes = []
        return {}

    async def _all(self, knows: Callable[[Node], bool], within_s: float, look_s: float) -> dict[str, Any]:
        """When each of our nodes knew something, in the order in which they did; those that did not are missing."""
        ends_at = time.monotonic() + within_s
        waiting, at = list(self._nodes), []
        while waiting and time.monotonic() < ends_at:
            still = [node for node in waiting if not knows(node)]
            at += [time.monotonic()] * (len(waiting) - len(still))
            waiting = still
            if waiting:
                await asyncio.sleep(look_s)
        return {"at": at, "missing": [node.name for node in waiting]}


def _nothing() -> None:
    """A handler without work: only its announcement matters."""
