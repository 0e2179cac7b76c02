"""The state of this node's own service instances, from which its offers are composed. Pure.

An *offer* is the entry of one service in the record that this node gossips to all members.
"""

from collections.abc import Iterable
from typing import Any, Final

import msgspec

from fdn.errors import NotFound
from fdn.messages.offers import INSTANCE_FIELDS, ClientOffer, Offer, Offers, Variant
from fdn.registry.description import ServiceDescription
from fdn.registry.health_checker import ServiceCheckStatus
from fdn.registry.instance import HEALTH_RANK, health_of

__all__ = ("InstanceCondition", "OwnInstances", "QuantisedLoad")
_NEW_SHARE: Final = 0.4  # weight of a new measurement in the moving average
_STEP: Final = 0.2  # the average must differ this much from the published load


class QuantisedLoad:
    """The smoothed and quantised load of one service, as it is published.

    Attributes:
        published: The published load, from 0 (idle) to 10 (full).
    """

    __slots__ = ("_average", "published")

    def __init__(self) -> None:
        self._average = 0.0
        self.published = 0

    def update(self, measured: float) -> bool:
        """Record a measurement from 0 to 1 (more counts as 1), and return whether the published load changed."""
        self._average += _NEW_SHARE * (min(measured, 1.0) - self._average)
        tenths = round(self._average * 10)
        # Always publish a change to idle or full, however small the step.
        if tenths == self.published or (abs(self._average - self.published / 10) < _STEP and tenths not in (0, 10)):
            return False
        self.published = tenths
        return True


class InstanceCondition(msgspec.Struct):
    """The runtime state of one local instance, in addition to its declaration.

    Attributes:
        check_status: The combined result of its health checks.
        is_held: Whether a caller or operator has held it, so that it takes no new calls.
        is_ejected: Whether self-healing has taken it out of service.
    """

    check_status: ServiceCheckStatus = msgspec.field(default_factory=ServiceCheckStatus)
    is_held: bool = False
    is_ejected: bool = False
    load: QuantisedLoad = msgspec.field(default_factory=QuantisedLoad)


class OwnInstances:
    """The declared and registered instances of this node, and their conditions.

    Attributes:
        conditions: The runtime state, by service. A service without an entry is healthy.
        is_port_closed: Whether members cannot dial this node's data port. Its services are then critical.
    """

    def __init__(self) -> None:
        self.conditions: dict[str, InstanceCondition] = {}
        self.is_port_closed = False
        self._described: dict[str, ServiceDescription] = {}
        self._external: dict[str, Offer] = {}
        # The latest composed offer of each service, with its revision.
        self._composed: dict[str, Offer] = {}
        self._inputs: dict[str, tuple[object, ...]] = {}  # of each composed offer, to skip the unchanged ones
        # The highest revision given to an offer. All offers that change in one `compose` share the next revision.
        self._changes = 0

    def condition(self, service: str) -> InstanceCondition:
        return self.conditions.setdefault(service, InstanceCondition())

    @property
    def external_count(self) -> int:
        return len(self._external)

    def describe(self, description: ServiceDescription) -> None:
        """Record the description of a service that starts."""
        self._described[description.service] = description
        self.conditions.pop(description.service, None)

    def redescribe(self, description: ServiceDescription) -> bool:
        """Replace a running service's description, and return whether it has changed."""
        former, self._described[description.service] = self._described.get(description.service), description
        return former != description

    def register(self, offer: Offer, description: ServiceDescription) -> None:
        """Register an external service, or replace its registration. An unchanged endpoint keeps its condition."""
        if self.is_external(offer.name) and self.endpoint_of(offer.name) == description.endpoint:
            self.redescribe(description)
        else:
            self.describe(description)
        self._external[offer.name] = offer

    def endpoint_of(self, service: str) -> str:
        return self._described.get(service, _PLAIN).endpoint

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
        return service in self._external

    def compose(self, declared: Iterable[Offer]) -> Offers:
        """Return the current offers of all services, without the subscriptions, and drop the state of ended services.

        Each changed offer gets the next revision. A declared service takes precedence over an external one of the same
        name.
        """
        previous, self._composed = self._composed, {}
        changes = self._changes
        for offer in (*declared, *self._external.values()):
            if offer.name not in self._composed:
                self._revise(offer, previous.get(offer.name), changes + 1)
        for kept in (self.conditions, self._described, self._inputs):
            for ended in kept.keys() - self._composed.keys():
                del kept[ended]
        every = sorted(self._composed.values(), key=lambda offer: offer.name)
        return Offers(
            services=tuple([offer for offer in every if offer.ready and not offer.external]),
            # the services that must not be called
            aside=tuple([offer for offer in every if not offer.ready or offer.external]),
        )

    def compose_one(self, service: str, declared: Offer | None) -> Offer | None:
        """The offer that `compose` would make for one service; None if it is neither declared nor registered."""
        offer = declared or self._external.get(service)
        if offer is not None:
            return self._revise(offer, self._composed.get(service), self._changes + 1)
        for kept in (self._composed, self.conditions, self._described, self._inputs):
            kept.pop(service, None)
        return None

    def _revise(self, offer: Offer, previous: Offer | None, revision: int) -> Offer:
        """Complete and remember an offer. It gets `revision` only if it differs from the previous offer."""
        condition = self.conditions.get(offer.name, _HEALTHY)
        load = 0 if offer.clients and offer.clients[0].id else condition.load.published  # of the node's own handler
        state = condition.check_status, condition.is_held, condition.is_ejected, load, self.is_port_closed
        inputs = offer, self._described.get(offer.name), state
        if previous is None or inputs != self._inputs.get(offer.name):
            self._inputs[offer.name] = inputs
            now = self._completed(offer)
            # `now` has no revision yet, so the comparison leaves the revision out.
            if previous is None or msgspec.structs.replace(previous, revision=0) != now:
                self._changes = revision
                previous = msgspec.structs.replace(now, revision=revision)
        self._composed[offer.name] = previous
        return previous

    def _completed(self, offer: Offer) -> Offer:
        """Return an offer completed with its service's description, health, readiness and load."""
        description = self._described.get(offer.name, _PLAIN)
        condition = self.conditions.get(offer.name, _HEALTHY)
        trouble = "members cannot dial its data port" if self.is_port_closed and not offer.external else offer.note
        own = msgspec.structs.replace(
            offer,
            labels={**offer.labels, **description.labels},
            weight=description.weight,
            endpoint=description.endpoint,
            # A note in the declared offer overrides the checks, and makes the instance critical.
            health="critical" if trouble else condition.check_status.health.value,
            note="the healer has taken it out of service"
            if condition.is_ejected
            else trouble or condition.check_status.note,
            ready=offer.ready
            and condition.check_status.is_ready
            and not condition.is_held
            and not condition.is_ejected,
            load=condition.load.published,
        )
        if not offer.clients:
            return own
        overrides: dict[str, Any] = {}  # what holds for all clients of the node
        if self.is_port_closed:
            overrides |= {"health": "critical", "note": trouble, "keeps_keys": False}
        if condition.is_held or condition.is_ejected:
            overrides |= {"ready": False, "note": own.note}
        own_fields = {field: getattr(own, field) for field in INSTANCE_FIELDS}
        clients = [msgspec.structs.replace(it, **(overrides if it.id else own_fields)) for it in offer.clients]
        return _summary(offer.name, clients)


def _summary(service: str, clients: list[ClientOffer]) -> Offer:
    """Return the offer of several instances. A member that routes by node reads it as one instance."""
    ready = [it for it in clients if it.ready] or clients
    best = min(ready, key=lambda it: HEALTH_RANK[health_of(it.health)])
    variants = sorted({Variant(it.version, it.capabilities) for it in ready})
    methods = dict.fromkeys(method for it in ready for method in it.methods)
    return msgspec.structs.replace(
        Offer(service).of(best),
        methods=tuple(methods),
        idempotent=tuple(name for name in best.idempotent if all(name in it.idempotent for it in ready)),
        weight=min(sum(it.weight for it in ready), 1000),
        variants=tuple(variants) if len(variants) > 1 else (),
        clients=tuple(clients),
    )


# Shared defaults for a service without a description or a condition. Never mutate them.
_PLAIN = ServiceDescription("")
_HEALTHY = InstanceCondition()
