"""Ends the duplicates of actors without saved state, which both sides of a network partition may have started.

A node starts a duplicate only while the holder is missing from its view. So that node sees the holder's return, even if
the holder was paused and has noticed nothing. It then names its actors to the holder. The lower node id keeps an actor.
"""

import asyncio
import contextlib
import contextvars
import functools
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Final

from fdn.errors import Error, is_outage
from fdn.scopes.background import TaskSet, cancel, cancel_all, start_task
from fdn.services.actors.messages import is_lost
from fdn.services.actors.requests import ProbeActors
from fdn.system_requests.retry import with_retries
from fdn.values.backoff import Backoff

if TYPE_CHECKING:
    from fdn.services.actors.actor_host import ActorHost

__all__ = ("DuplicateRepair",)

_KEYS_MAX: Final = 2000  # in one request
_BACKOFF: Final = Backoff(0.1, 2.0)


class DuplicateRepair:
    """Compares one class's actors with each node that arrives or returns.

    Attributes:
        arrivals: The number of such nodes so far.
    """

    def __init__(self, host: "ActorHost") -> None:
        self._host = host
        self._known: Collection[str] | None = None  # the nodes with the class; None while no actor needs them
        self._comparisons: dict[str, asyncio.Task[None]] = {}  # the latest, by node id
        self._tasks = TaskSet()
        self.arrivals = 0

    def before_claim(self) -> int:
        """Follow the nodes from here on, because an actor starts. Return `arrivals`."""
        if self._known is None:
            self._known = self._host.peers.nodes(self._host.declared)
        return self.arrivals

    def on_view(self) -> None:
        """Begin a comparison with each node that the former view lacked."""
        host = self._host
        if self._known is None or not host.active:
            self._known = None
            return
        known, self._known = self._known, host.peers.nodes(host.declared)
        if known is self._known:
            return
        for node in known:
            if node not in self._known:
                cancel(self._comparisons.pop(node, None))
        for node in self._known:
            if node not in known and node != host.peers.node:
                self.arrivals += 1
                task = start_task(self._compare(node), name="fdn-actor-duplicates", context=contextvars.Context())
                self._comparisons[node] = task
                self._tasks.keep(task)

    def on_probe(self, request: ProbeActors) -> list[str]:
        """Return the keys that the requester must end. If it has the lower id, end this node's actors instead."""
        if "" < request.claimant < self._host.peers.node:
            self._end(request.keys, request.claimant)
        return self._running(request.keys)

    async def close(self) -> None:
        """Cancel the comparisons."""
        await cancel_all(*self._tasks)

    async def _compare(self, node: str) -> None:
        keys = list(self._host.active)
        with contextlib.suppress(Error):  # this node stops, or may not send such requests
            for start in range(0, len(keys), _KEYS_MAX):
                attempt = functools.partial(self._probe, node, keys[start : start + _KEYS_MAX])
                await with_retries(attempt, _BACKOFF, when=lambda error: is_lost(error) or is_outage(error))

    async def _probe(self, node: str, keys: list[str]) -> None:
        host = self._host
        if running := self._running(keys):
            request = ProbeActors(host.declared.name, running, host.peers.node, running=True)
            self._end(await host.peers.request_node(node, request), node)

    def _running(self, keys: Iterable[str]) -> list[str]:
        found = filter(None, map(self._host.active.get, keys))
        return [it.key for it in found if it.record is not None and not it.is_leaving]

    def _end(self, keys: Iterable[str], holder: str) -> None:
        for key in self._running(keys):
            self._host.active[key].leave(holder)
