"""The clients part: it serves `fdn.client.ls`.

The control plane knows which clients are connected, also while user code blocks the node. Their services, subscriptions
and figures come from the data plane's census.
"""

import collections
from collections.abc import Iterable
from typing import Any, Final

import msgspec

from fdn.forwarding.client_census import ClientReceiver
from fdn.runtime.control.cluster_query import gather
from fdn.runtime.control.request_dispatch import responds_to
from fdn.runtime.diagnostics.log_ring import clipped
from fdn.runtime.links.stall_fence import PROBE
from fdn.runtime.loops.loop_call import run_on
from fdn.runtime.parts.part import Part
from fdn.services.clients.requests import ListClients, ListedClient, ListedReceiver
from fdn.transports.wire.handshake import Hello

__all__ = ("ClientsPart",)

_REPORTS_S: Final = 0.5  # the longest wait for the clients' reports
_LISTED_MAX: Final = 5  # services, and subscriptions, of each client in the list of all clients
_DETAILED_MAX: Final = 10_000  # services, and subscriptions, of the selected clients of one node together
_CHARACTERS_MAX: Final = 300


class ClientsPart(Part):
    """The clients part, which the first request loads."""

    @responds_to(ListClients)
    async def _list(self, query: ListClients) -> Any:
        """List the clients of this node, or merge the lists of all members."""
        if query.local:
            rows = await self._own_rows(query)
            return rows[: query.limit], len(rows[query.limit :])
        replies, coverage = await gather(self, query.NAME, query, tuple[list[ListedClient], int])
        # A client that moves is connected to two nodes. Its newer connection has the higher epoch.
        by_age = sorted((row for rows, _ in replies.values() for row in rows), key=lambda row: row.epoch or 0)
        rows = _ordered({row.id: msgspec.structs.replace(row, epoch=msgspec.UNSET) for row in by_age}.values())
        total = len(rows) + sum(omitted for _, omitted in replies.values())
        return {"clients": rows[: query.limit], "total": total, **coverage}

    async def _own_rows(self, query: ListClients) -> list[ListedClient]:
        hellos = self.kernel.control.links.client_hellos(PROBE)
        epochs = {id: hello.epoch for id, hello in hellos.items()}
        try:
            wait_s = min(_REPORTS_S, query.timeout_s / 3)
            census, silent = await run_on(self.kernel.loop, lambda: self._census(wait_s), query.timeout_s * 2 / 3)
        except TimeoutError:
            census, silent = None, set()
        receivers = collections.defaultdict[str, list[ClientReceiver]](list)
        for receiver in census or ():
            receivers[receiver.session.peer].append(receiver)
            hellos.setdefault(receiver.session.peer, receiver.session.hello)
        selected = [it for id, it in hellos.items() if self._is_selected(query, it, receivers[id])]
        listed_max = max(_LISTED_MAX, _DETAILED_MAX // len(selected)) if query.client and selected else _LISTED_MAX
        rows = []
        for identity in (it.identity for it in selected):
            row = ListedClient(
                name=clipped(identity.name or identity.node, _CHARACTERS_MAX),
                id=identity.node,
                language=clipped(identity.tags.get("language", ""), _CHARACTERS_MAX),
                node=self.kernel.identity.name,
                state="unknown" if census is None else "silent" if identity.node in silent else "connected",
                epoch=epochs.get(identity.node, -1),
            )
            if census is not None:
                _add_receivers(row, receivers[identity.node], listed_max)
            rows.append(row)
        return _ordered(rows)

    async def _census(self, timeout_s: float) -> tuple[list[ClientReceiver], set[str]]:
        gateways = self.kernel.client_gateways.built
        return ([], set()) if gateways is None else await gateways.census.take(timeout_s)

    def _is_selected(self, query: ListClients, hello: Hello, receivers: list[ClientReceiver]) -> bool:
        identity = hello.identity
        if identity.node == query.omit or (query.client and query.client not in (identity.node, identity.name)):
            return False
        texts = identity.node, identity.name, self.kernel.identity.name, *(it.name for it in receivers if query.text)
        return any(query.text.lower() in it.lower() for it in texts)


def _add_receivers(row: ListedClient, receivers: list[ClientReceiver], listed_max: int) -> None:
    """Give a row its sums, and the receivers with the longest backlogs and the most drops."""

    def listed(chosen: list[ClientReceiver]) -> list[ListedReceiver]:
        return [
            ListedReceiver(
                name=clipped(it.name, _CHARACTERS_MAX),
                queue=clipped(it.queue or "", _CHARACTERS_MAX),
                backlog=it.backlog,
                dropped=it.dropped,
                running=it.running,
            )
            for it in sorted(chosen, key=lambda it: (-it.backlog, -it.dropped, it.name))[:listed_max]
        ]

    services = [it for it in receivers if it.queue is None]
    subscriptions = [it for it in receivers if it.queue is not None]
    row.services, row.service_count = listed(services), len(services)
    row.subscriptions, row.subscription_count = listed(subscriptions), len(subscriptions)
    row.backlog = sum(it.backlog for it in receivers)
    row.dropped = sum(it.dropped for it in receivers)


def _ordered(rows: Iterable[ListedClient]) -> list[ListedClient]:
    return sorted(rows, key=lambda row: (not (row.backlog or row.dropped), row.name, row.id))
