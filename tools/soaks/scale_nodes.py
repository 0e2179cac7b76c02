"""The worker of `tools soak`: a host process that runs many real nodes.

All times come from the monotonic clock, which the processes of a machine share.
"""

import asyncio
import json
import os
import resource
import sys
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from fdn.bench.worker import run_loop, serve_commands_async
from fdn.hosting.processes.leash import die_with
from fdn.node import Node

__all__ = ("host",)

_CLUSTER: Final = "fdn-soak"
_ANNOUNCEMENT_POLL_S: Final = 0.01  # for announcements, which propagate in about this time
_MEMBERSHIP_POLL_S: Final = 0.1  # for the member lists of all nodes; ten times as often would use a whole processor
_STARTING_MAX: Final = 4  # nodes that start concurrently; more would keep the running nodes from replying in time


async def host(settings: Mapping[str, Any]) -> None:
    """Start, observe and stop nodes on the controller's commands. `settings` apply to every node."""
    die_with(os.getppid())  # a killed controller must not leave a cluster behind
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))

    nodes = _Nodes(settings)
    try:
        # The key "order" holds the name of the command; the other keys are its arguments.
        await serve_commands_async({}, lambda command: getattr(nodes, command.pop("order"))(**command))
    finally:
        await nodes.stop()


class _Nodes:
    """The nodes of this process. Each public method is the command of the same name."""

    def __init__(self, settings: Mapping[str, Any]) -> None:
        self._settings = settings
        self._nodes: list[Node] = []

    async def start(self, binds: Mapping[str, str], join: list[str]) -> dict[str, Any]:
        """Start a node for each name and endpoint in `binds`, and return the endpoint of this process's first node."""
        turns = asyncio.Semaphore(_STARTING_MAX)

        async def start_one(name: str, bind: str) -> Node:
            async with turns:
                # The control planes share this loop: two more threads per node would only compete for the cores.
                node = Node(
                    name=name, bind=bind, cluster=_CLUSTER, join=tuple(join), control="inline", **self._settings
                )
                await node.start()
                return node

        self._nodes += await asyncio.gather(*(start_one(name, bind) for name, bind in binds.items()))
        return {"endpoint": self._nodes[0].endpoint}

    async def see(self, count: int, within_s: float) -> dict[str, Any]:
        """Wait until each local node has exactly `count` live members, itself included, and can reach them all."""

        def sees(node: Node) -> bool:
            living = [member for member in node.members() if member.status in ("alive", "suspect")]
            return len(living) == count and all(member.reachable for member in living)

        return await self._wait_for_all(sees, within_s, _MEMBERSHIP_POLL_S)

    async def offer(self, name: str) -> dict[str, Any]:
        """Announce the service `name` on the first local node."""
        at = time.monotonic()
        self._nodes[0].serve(name, _nothing)
        return {"node": self._nodes[0].id, "at": at}

    async def hear(self, node: str, name: str, within_s: float) -> dict[str, Any]:
        """Wait until every local node knows that `node` serves `name`."""
        return await self._wait_for_all(
            lambda one: any(offer.name == name for offer in one.offers().get(node, ())), within_s, _ANNOUNCEMENT_POLL_S
        )

    async def sent(self) -> dict[str, Any]:
        """Return the messages and bytes that the local nodes' control planes have received since they started."""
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

    async def _wait_for_all(self, condition: Callable[[Node], bool], within_s: float, poll_s: float) -> dict[str, Any]:
        """Poll until `condition` is true for every local node, or `within_s` has passed.

        Returns:
            `at`, the ascending times at which the nodes met the condition, and `missing`, the names of the other nodes.
        """
        ends_at = time.monotonic() + within_s
        waiting, at = list(self._nodes), []
        while waiting and time.monotonic() < ends_at:
            still = [node for node in waiting if not condition(node)]
            at += [time.monotonic()] * (len(waiting) - len(still))
            waiting = still
            if waiting:
                await asyncio.sleep(poll_s)
        return {"at": at, "missing": [node.name for node in waiting]}


def _nothing() -> None:
    """A handler without work: only its announcement matters."""


if __name__ == "__main__":  # `BenchProcess` passes a role, and the arguments as JSON
    run_loop(lambda: host(**json.loads(sys.argv[2])))
