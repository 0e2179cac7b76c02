"""Keeps calls from waiting for a full client while an instance on another node is free.

A caller counts only its own node's calls. So this node announces each client that stays full, and callers avoid it.
A call that has come all the same is *returned*, if its caller has allowed that, and the caller chooses again. A client
that is full only for moments costs no announcement. Wire format: spec 0001, section 4.7.
"""

import asyncio
import collections
import functools
from collections.abc import Callable
from typing import Final

from fdn.errors import Overloaded
from fdn.forwarding.client_jobs import ClientJobs, ForwardedJob
from fdn.handlers.dispatch import Dispatcher
from fdn.registry.index import InstanceIndex
from fdn.scopes.background import cancel
from fdn.transports.wire.envelope import Kind, MetaKey

__all__ = ("FullClients",)

_CHECK_S: Final = 0.2  # between two checks; also the least time for which a client is full or a call has waited
# A call with one of these is bound to some of the instances, or cannot be sent again.
_BINDING: Final = frozenset(
    (MetaKey.PINNED, MetaKey.PARTITION_KEY, MetaKey.MATCH, MetaKey.REFUSED_BY, MetaKey.REQUEST_STREAM)
)


class FullClients:
    """The serving clients of this node that have no free slot.

    Args:
        next_id: Returns the next of the ids that order the jobs by their arrival.
        announce: Called for a client that has entered `announced`, or has a free slot again.

    Attributes:
        announced: The clients that callers must avoid.
    """

    def __init__(
        self,
        node: str,
        index: InstanceIndex,
        dispatcher: Dispatcher,
        next_id: Callable[[], int],
        announce: Callable[[ClientJobs], object],
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self.announced: set[ClientJobs] = set()
        self._node = node
        self._index = index
        self._dispatcher = dispatcher
        self._next_id = next_id
        self._announce = announce
        self._loop = loop
        self._watched: dict[ClientJobs, None] = {}
        self._timer: asyncio.TimerHandle | None = None

    def watch(self, client: ClientJobs) -> None:
        """Check a client until it has a free slot again."""
        self._watched[client] = None
        if self._timer is None:
            self._schedule()

    def forget(self, client: ClientJobs) -> None:
        self._watched.pop(client, None)
        self.announced.discard(client)

    def close(self) -> None:
        cancel(self._timer)

    def _schedule(self) -> None:
        self._timer = self._loop.call_later(_CHECK_S, self._check, self._loop.time(), self._next_id())

    def _check(self, last_check_at: float, id_at_last_check: int) -> None:
        slots_of = functools.cache(self._slots_elsewhere)
        for client in list(self._watched):
            if client.is_free:
                self.forget(client)
                self._announce(client)
            elif client in self.announced or client.filled_at > last_check_at:
                continue
            elif any(slots_of(it) is not None for it in client.switches):
                self.announced.add(client)
                self._announce(client)
        claimed: collections.Counter[str] = collections.Counter()

        def claims_slot(forwarded: ForwardedJob) -> bool:
            if forwarded.call_id > id_at_last_check or not _is_returnable(forwarded):
                return False
            claimed[target := forwarded.message.to] += 1
            return claimed[target] <= (slots_of(target) or 0)

        for client in [it for it in self._watched if it.queued]:
            for forwarded in client.take_oldest(claims_slot):
                self._return(forwarded)
        self._timer = None
        if self._watched:
            self._schedule()

    def _slots_elsewhere(self, target: str) -> int | None:
        """Return the estimated free slots on the other nodes of this cluster, or None if they have no instance."""
        others = (it for it in self._index.serving(target) if it.node != self._node and it.beyond is None)
        slots = [0 if it.load >= 1 else max(1, int(it.concurrency * (1 - it.load))) for it in others if it.is_well]
        return sum(slots) if slots else None

    def _return(self, forwarded: ForwardedJob) -> None:
        message = f"client {forwarded.jobs.id} has no free slot for {forwarded.message.to}"
        reason = Overloaded(message, hint="call another instance", not_begun=True, returned=True)
        self._dispatcher.pass_on(forwarded.ensure_job(), None, reason)


def _is_returnable(forwarded: ForwardedJob) -> bool:
    meta = forwarded.message.meta or {}
    return forwarded.message.kind == Kind.CALL and MetaKey.RETURNABLE in meta and _BINDING.isdisjoint(meta)
