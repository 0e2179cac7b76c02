"""The part that manages a gateway's links: it offers their imported services, and serves `fdn.federation.*`.

The links run on the data plane's loop. Requests from other clusters and from `fdn federation` arrive on the control
plane. That thread reads only values that are replaced whole, and runs each change of a link on the data plane's loop.
"""

import asyncio
import dataclasses
import logging
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.errors import BadRequest, ConfigError, Denied, Error, NotFound
from fdn.messages.offers import Offer, decode_services
from fdn.parts import PartOf
from fdn.runtime.loops.loop_call import run_on
from fdn.runtime.membership.view import NodeState, View
from fdn.runtime.parts.part import Part
from fdn.scopes.background import TaskSet, start_task
from fdn.services.federation.export_summary import (
    EXPORTS,
    ExportSummary,
    SummaryRequest,
    exported,
    link_to_cluster,
    summary,
)
from fdn.services.federation.imported_service import ImportedService
from fdn.settings import Settings
from fdn.settings.federation import FederationSettings

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel
    from fdn.services.federation.event_forwarder import EventForwarder
    from fdn.services.federation.federation_link import FederationLink

__all__ = ("Federation",)

_log = logging.getLogger(__name__)
_CHANGE_TIMEOUT_S: Final = 5.0  # the wait for the user's loop to change a link
_EVENT_ID_BITS: Final = 96
_FIELDS: Final = frozenset(field.name for field in dataclasses.fields(FederationSettings))


class Federation(Part):
    """The part that holds this node's links to other clusters."""

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        # These public attributes implement `FederationLinkHost`.
        self.node = kernel.identity.node
        self.node_name = kernel.identity.name
        self.cluster = kernel.settings.cluster
        self.loop = kernel.loop
        self.rng = kernel.rng
        self.publish = kernel.publish_fact
        self.caller = kernel.caller
        self.streams = kernel.streams
        self.events = kernel.events
        self.may_note = kernel.identity.may_note
        self._dispatcher = kernel.dispatcher
        self._links: Mapping[str, FederationLink] = {}
        # the link that provides each imported service, by local name
        self._offered: dict[str, FederationLink] = {}
        # the removals of withdrawn services that are still running
        self._ending = TaskSet()

    def on_ready(self) -> None:
        """Open the links that the settings name."""
        for name, link in self.kernel.settings.federation.items():
            self._open(name, link)

    async def leave(self) -> None:
        """Finish the calls that arrive through reverse tunnels, and store the links' positions in the streams."""
        links = self._links.values()
        await asyncio.gather(*(it.drain_gate() for it in links), *(it.stop_reading_streams() for it in links))

    async def close(self) -> None:
        """End every link."""
        links, self._links = self._links, {}
        await asyncio.gather(*(link.close() for link in links.values()))
        await asyncio.gather(*self._ending, return_exceptions=True)

    def _open(self, name: str, settings: FederationSettings) -> None:
        from fdn.services.federation.federation_link import (
            FederationLink,  # imported late: only a gateway needs the client
        )

        link = FederationLink(name, settings, self)
        # replaced whole, because the control plane reads it
        self._links = {**self._links, name: link}
        link.start()

    async def _close_link(self, name: str) -> None:
        link = self._links[name]
        self._links = {other: each for other, each in self._links.items() if other != name}
        await link.close()
        link.offers = {}
        self.offers_changed(link)

    # -- `FederationLinkHost`, for the links

    def offers_changed(self, link: "FederationLink") -> None:
        """Offer a link's current services on this node, and withdraw the others.

        A service is refused if the node already serves its name, or if its offer does not fit into the node's record.
        """
        changed = False
        for name in [name for name, owner in self._offered.items() if owner is link and name not in link.offers]:
            self._withdraw(name)
            changed = True
        refused, bytes_left = [], None
        for name, (offer, _) in link.offers.items():
            served = self._dispatcher.service(name)
            if isinstance(served, ImportedService) and self._offered.get(name) is link:
                changed |= served.announced != offer
                # with the same methods, the offer is updated in place; otherwise the service is added anew
                if served.announced.methods == offer.methods:
                    served.announced = offer
                    continue
                self._withdraw(name)
            try:
                # the free space in this node's record, read only when the first new service needs it
                bytes_left = self.kernel.offer_bytes_left() if bytes_left is None else bytes_left
                bytes_left -= len(msgspec.msgpack.encode(offer))
                if bytes_left < 0:
                    raise ConfigError("the record of this node is full", hint="import less")
                self._dispatcher.add(
                    ImportedService(offer, link.relay, self.kernel.settings.calls.client_service_calls_max, link.is_up)
                )
            except ConfigError as error:
                refused.append(f"{name} ({error.message})")
                continue
            self._offered[name] = link
            changed = True
        if refused and len(refused) != link.refused:
            _log.warning("link %s: %d service(s) are not offered here: %s", link.name, len(refused), refused[0])
        link.refused = len(refused)
        if changed:
            self.kernel.publish_offers()

    def export_summary(self, payload: Any) -> ExportSummary:
        """Return the reply to an `EXPORTS` request that has arrived through a reverse tunnel."""
        return self._summary_for(payload, self.kernel.view())

    def is_member(self, node: str) -> bool:
        """Return whether a node belongs to this cluster."""
        return node in self.kernel.view().members

    def forwarders(self) -> "list[EventForwarder]":
        return [link.events for link in self._links.values()]

    def new_event_id(self) -> str:
        """Return an id by which a remote stream recognises a repeated event."""
        return f"{self.node}/{self.rng.getrandbits(_EVENT_ID_BITS):x}"

    def _withdraw(self, name: str) -> None:
        del self._offered[name]
        if not isinstance(self._dispatcher.service(name), ImportedService):
            return  # the node has meanwhile begun to serve this name itself
        self._ending.keep(start_task(self._dispatcher.remove(name), self.loop, name="fdn-federation-withdraw"))

    # -- requests, on the control plane

    async def handle_request(self, name: str, payload: Any) -> Any:
        match name:
            case "fdn.federation.ls":
                return list(self._rows())
            case "fdn.federation.set":
                return await self._set(payload)
            case "fdn.federation.unlink":
                return await self._unlink(payload)
        return self._summary_for(payload, self.kernel.control.view())

    def _summary_for(self, payload: Any, view: View) -> ExportSummary:
        """Return the summary of the services that are exported to the requesting cluster.

        Raises:
            Denied: This node has no link to that cluster.
        """
        try:
            request = msgspec.convert(payload, SummaryRequest)
        except msgspec.ValidationError as invalid:
            raise BadRequest(f"{EXPORTS}: {invalid}") from invalid
        link = link_to_cluster({name: link.settings for name, link in self._links.items()}, request.cluster)
        if link is None:
            raise Denied(
                f"cluster {self.cluster!r} has no link to a cluster {request.cluster[:64]!r} at this node",
                hint=f"its gateways need a section [federation.{request.cluster[:32]}] that says what is exported "
                "to it",
            )
        # this side imports but cannot dial, so the requester must open a reverse tunnel
        takes = not link.gateways and bool(link.imports)
        return summary(exported(_offers(view), link, request.cluster), request.digest, takes)

    def _rows(self) -> Iterator[dict[str, Any]]:
        now = self.loop.time()
        for _, link in sorted(self._links.items()):
            yield {
                **msgspec.to_builtins(link.state),
                "for_s": round(now - link.state.since_s, 3),
                "calls": link.calls,
                "events": link.events.forwarded,
                "events_lost": link.events.lost,
                "events_waiting": link.events.waiting,
                "settings": dataclasses.asdict(link.settings),
                "exported": [
                    each.name for each in exported(_offers(self.kernel.control.view()), link.settings, link.cluster)
                ],
            }

    async def _set(self, payload: Any) -> None:
        """Create or change a link. A changed link is closed and opened anew."""
        name, is_new, changes = _parse_set_request(payload)
        existing = self._links.get(name)
        if existing is None and not is_new:
            raise NotFound(f"this node has no link {name!r}", hint="make one: `fdn federation link`")
        before = FederationSettings() if is_new or existing is None else existing.settings
        try:
            wanted = dataclasses.replace(before, **changes)
            others = {other: link.settings for other, link in self._links.items()}
            # constructed only to validate the links together
            Settings(cluster=self.cluster, federation={**others, name: wanted})
        except (ConfigError, TypeError) as error:
            raise BadRequest(str(error)) from error

        async def change() -> None:
            while name in self._links:  # a concurrent request may have reopened it meanwhile
                await self._close_link(name)
            self._open(name, wanted)

        await self._on_data_loop(change)

    async def _unlink(self, payload: Any) -> None:
        async def change() -> None:
            # checked on the loop that changes the links, because a concurrent request may close this one
            if not isinstance(payload, str) or payload not in self._links:
                raise NotFound(f"this node has no link {str(payload)[:64]!r}", hint="`fdn federation ls` shows them")
            await self._close_link(payload)

        await self._on_data_loop(change)

    async def _on_data_loop(self, change: Callable[[], Any]) -> None:
        try:
            await run_on(self.loop, change, _CHANGE_TIMEOUT_S)
        except TimeoutError:
            raise Error("this node's event loop is blocked", hint="`fdn debug loop` shows why") from None


def _parse_set_request(payload: Any) -> tuple[str, bool, dict[str, Any]]:
    match payload:
        case {"name": str(name), "new": bool(is_new), **changes} if not changes.keys() - _FIELDS:
            return name, is_new, {str(key): value for key, value in changes.items()}
    raise BadRequest(f"fdn.federation.set takes a map with name, new, and any of {', '.join(sorted(_FIELDS))}")


def _offers(view: View) -> Iterator[Offer]:
    """Yield an offer for each instance on the members that are serving."""
    for node, encoded in view.offers.items():
        member = view.members.get(node)
        if member is not None and member.status in ("alive", "suspect") and member.state is NodeState.SERVING:
            for offer in decode_services(encoded).services:
                yield from [offer.of(it) for it in offer.clients if it.ready] or [offer]
