"""Clusters in one loop, and links between them that need no sockets: what a gateway asks reaches the other's node."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any

import pytest

import fdn
from fdn.calls.retry import Retry
from fdn.errors import DeadlineExceeded, Error, Unreachable
from fdn.messages.payloads import PLAIN
from fdn.runtime.data.send_options import SendOptions
from fdn.services.federation.gateway_client import SentEvent
from fdn.settings.federation import FederationSettings
from fdn.testing import Cluster
from fdn.transports.wire.envelope import MetaKey

__all__ = ("Bridge", "World")


class World:
    """Clusters by name; each node's name is its own in all of them. Without `monkeypatch`, the links use real clients.

    Attributes:
        cut: Endpoints of gateways that answer nobody in other clusters.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch | None = None) -> None:
        self.nodes: dict[str, fdn.Node] = {}
        self.cut: set[str] = set()
        self._clusters: dict[str, Cluster] = {}
        self._stack = contextlib.AsyncExitStack()
        world = self

        class Joined(Bridge):
            def __init__(self, gateways: Sequence[str], cluster: str, patience_s: float, key_file: str) -> None:
                super().__init__(world, gateways[0], patience_s)

        if monkeypatch is not None:
            monkeypatch.setattr("fdn.services.federation.federation_link.FederationClient", Joined)

    async def __aenter__(self) -> "World":
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self._stack.aclose()

    async def start(self, cluster: str, name: str, *apps: fdn.App, **links: Mapping[str, Any]) -> fdn.Node:
        """One more node of a cluster, with these links; `gateways` are names of nodes."""
        if cluster not in self._clusters:
            self._clusters[cluster] = await self._stack.enter_async_context(Cluster(cluster=cluster))
        federation = {
            link: FederationSettings(
                **{**given, "gateways": tuple(f"memory://{it}.coordination" for it in given.get("gateways", ()))}
            )
            for link, given in links.items()
        }
        node = await self._clusters[cluster].start(name, *apps, federation=federation)
        self.nodes[node.endpoint] = node
        return node

    def __getitem__(self, cluster: str) -> Cluster:
        return self._clusters[cluster]

    def kill(self, cluster: str, name: str) -> None:
        """As SIGKILL does."""
        self.cut.add(self._clusters[cluster][name].endpoint)
        self._clusters[cluster].kill(name)


class Bridge:
    """In the place of a `FederationClient`."""

    def __init__(self, world: World, endpoint: str, patience_s: float) -> None:
        self.endpoint = endpoint
        self._there = next(each for each in world.nodes if each.startswith(endpoint))
        self._world = world
        self._patience_s = patience_s
        self._lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def wait_connected(self) -> None:
        pass

    async def call(self, target: str, payload: Any, *, channel: str, timeout: float) -> Any:
        assert channel == "coordination"
        if self._there in self._world.cut:
            await asyncio.sleep(timeout)
            raise DeadlineExceeded(f"no answer from {self.endpoint}")
        return await self._node._control.requests.handle_locally(target, payload)

    async def ask(self, target: str, payload: Any, left_s: float, meta: Mapping[int, Any]) -> Any:
        if self._there in self._world.cut:
            await self._lost
        return await self._node._caller.call(target, payload, left_s, PLAIN, Retry(0), _options(meta))

    async def forward_event(self, subject: str, payload: Any, meta: Mapping[int, Any], *delivery: Any) -> SentEvent:
        await self._node._events.publisher.publish_with(subject, payload, _options(meta))
        return SentEvent()

    async def confirm_events(self) -> None:
        pass

    @property
    def is_draining(self) -> bool:
        return self._node._draining

    async def close_when_idle(self, patience_s: float) -> None:
        pass

    async def abandon(self, why: Error) -> None:
        if not self._lost.done():
            self._lost.set_exception(Unreachable(why.message, maybe_carried_out=True))
            self._lost.exception()

    @property
    def _node(self) -> fdn.Node:
        return self._world.nodes[self._there]


def _options(meta: Mapping[int, Any]) -> SendOptions:
    return SendOptions(clusters=tuple(meta[int(MetaKey.CLUSTERS)]))


async def take(subscription: AsyncIterator[Any], count: int) -> list[Any]:
    """So many payloads."""
    return [(await anext(subscription)).payload for _ in range(count)]
