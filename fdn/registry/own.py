"""The state of this node's own service instances, from which its offers are composed. Pure.

An *offer* is the entry of one service in the record that this node gossips to all members.
"""

import dataclasses
from collections.abc import Iterable

import msgspec

from fdn._dataclass import dataclass
from fdn.errors import NotFound
from fdn.messages.offers import Offer, Offers
from fdn.registry.description import Description
from fdn.registry.load import CoarseLoad
from fdn.registry.standing import ServiceStanding

__all__ = ("Condition", "OwnInstances")


@dataclass(slots=True)
class Condition:
    """The runtime state of one local instance, in addition to its declaration.

    Attributes:
        standing: The combined result of its health checks.
        is_held: Whether a caller or operator has held it, so that it takes no new calls.
        is_ejected: Whether self-healing has taken it out of service.
        load: Its published load.
    """

    standing: ServiceStanding = dataclasses.field(default_factory=ServiceStanding)
    is_held: bool = False
    is_ejected: bool = False
    load: CoarseLoad = dataclasses.field(default_factory=CoarseLoad)


class OwnInstances:
    """The declared and registered instances of this node, and their conditions.

    Attributes:
        conditions: The runtime state, by service. A service without an entry is healthy.
    """

    def __init__(self) -> None:
        self.conditions: dict[str, Condition] = {}
        self._described: dict[str, Description] = {}
        self._external: dict[str, Offer] = {}
        self._told: dict[str, Offer] = {}
        self._changes = 0

    def condition(self, service: str) -> Condition:
        """Return a service's mutable condition."""
        return self.conditions.setdefault(service, Condition())

    @property
    def external_count(self) -> int:
        """The number of registered external services."""
        return len(self._external)

    def describe(self, description: Description) -> None:
        """Record the description of a service that starts."""
        self._described[description.service] = description
        self.conditions.pop(description.service, None)

    def redescribe(self, description: Description) -> bool:
        """Replace a running service's description, and return whether it has changed."""
        former, self._described[description.service] = self._described.get(description.service), description
        return former != description

    def register(self, offer: Offer, description: Description) -> None:
        """Register an external service, or replace its registration."""
        self._external[offer.name] = offer
        self.describe(description)

    def deregister(self, service: str) -> None:
        """Remove an external service.

        Raises:
            NotFound: The service is not registered on this node.
        """
        if service not in self._external:
            raise NotFound(
                f"no external service {service!r} is registered here",
                hint="`fdn service ls` shows the node that registered it",
            )
        del self._external[service]

    def is_external(self, service: str) -> bool:
        """Return whether a service is a registered external one."""
        return service in self._external

    def compose(self, declared: Iterable[Offer]) -> Offers:
        """Return the current offers of all services, without the subscriptions, and drop the state of ended services.

        Each changed offer gets the next revision. A declared service takes precedence over an external one of the same
        name.
        """
        told, self._told = self._told, {}
        changes = self._changes
        for offer in (*declared, *self._external.values()):
            if offer.name not in self._told:
                self._revise(offer, told.get(offer.name), changes + 1)
        for kept in (self.conditions, self._described):
            for ended in kept.keys() - self._told.keys():
                del kept[ended]
        every = sorted(self._told.values(), key=lambda offer: offer.name)
        return Offers(
            services=tuple([offer for offer in every if offer.ready and not offer.external]),
            aside=tuple([offer for offer in every if not offer.ready or offer.external]),
        )

    def compose_one(self, service: str, declared: Offer | None) -> Offer | None:
        """The offer that `compose` would make for one service; None if it is neither declared nor registered."""
        offer = declared or self._external.get(service)
        if offer is not None:
            return self._revise(offer, self._told.get(service), self._changes + 1)
        for kept in (self._told, self.conditions, self._described):
            kept.pop(service, None)
        return None

    def _revise(self, offer: Offer, told: Offer | None, revision: int) -> Offer:
        """Complete and remember an offer. It gets `revision` only if it differs from the previous offer."""
        now = self._in_full(offer)
        if told is None or msgspec.structs.replace(told, revision=0) != now:
            self._changes = revision
            told = msgspec.structs.replace(now, revision=revision)
        self._told[offer.name] = told
        return told

    def _in_full(self, offer: Offer) -> Offer:
        """Return an offer completed with its service's description, health, readiness and load."""
        said = self._described.get(offer.name, _PLAIN)
        condition = self.conditions.get(offer.name, _WELL)
        return msgspec.structs.replace(
            offer,
            labels={**offer.labels, **said.labels},
            weight=said.weight,
            endpoint=said.endpoint,
            health="critical" if offer.note else condition.standing.health.value,
            note="the healer has taken it out of service"
            if condition.is_ejected
            else offer.note or condition.standing.note,
            ready=condition.standing.is_ready and not condition.is_held and not condition.is_ejected,
            load=condition.load.told,
        )


_PLAIN = Description("")
_WELL = Condition()
