"""A service instance: one service on one node, as every member sees it."""

import enum
from collections.abc import Mapping
from typing import Final

import msgspec

from fdn.messages.offers import Beyond, Offer, Variant
from fdn.runtime.membership.view import Member, NodeState

__all__ = ("HEALTH_RANK", "Health", "Instance", "instance_of", "targets_of", "unavailable_reason", "with_variant")


class Health(enum.StrEnum):
    """The result of an instance's health checks.

    Attributes:
        PASSING: The instance is healthy.
        WARNING: The instance works, but needs attention.
        CRITICAL: The instance gets calls only if no healthier instance exists.
    """

    PASSING = "passing"
    WARNING = "warning"
    CRITICAL = "critical"


HEALTH_RANK: Final = {health: rank for rank, health in enumerate(Health)}  # the best first


class Instance(msgspec.Struct, frozen=True):
    """One service on one node, as that node reports it.

    Attributes:
        service: The service's dotted name.
        node: The id of the instance's node.
        node_name: The name of the instance's node.
        methods: The method names; empty for a function or an external service.
        version: The version of the service.
        capabilities: Capabilities that callers can select with `match`.
        labels: Labels that callers can select with `match`.
        weight: The load balancing weight, from 1 to 1000.
        health: The result of the health checks. A stalled event loop makes the instance critical.
        load: 0 idle to 1 full, in steps of a tenth.
        endpoint: The service's own `host:port` for consumers outside fdn, or empty.
        ready: Whether the instance accepts work. It is false while the instance starts, drains or is held.
        status: The node's membership status: `alive` or `suspect`.
        external: Whether the service runs outside fdn, and cannot be called through it.
        revision: The node's boot generation and change count at the instance's last change.
        note: A human-readable reason for the health.
        beyond: The route to a federated service, or None. Instances in the local cluster take precedence.
        idempotent: The names of the idempotent handlers.
        variants: The versions and capabilities of the node's serving clients, if they differ. `match` tests each one.
    """

    service: str
    node: str
    node_name: str
    methods: tuple[str, ...] = ()
    version: str = ""
    capabilities: frozenset[str] = frozenset()
    labels: Mapping[str, str] = {}
    weight: int = 1
    health: Health = Health.PASSING
    load: float = 0.0
    endpoint: str = ""
    ready: bool = True
    status: str = "alive"
    external: bool = False
    revision: tuple[int, int] = (0, 0)
    note: str = ""
    beyond: Beyond | None = None
    idempotent: frozenset[str] = frozenset()
    variants: tuple[Variant, ...] = ()

    _columns = ("service", "node_name", "version", "health", "ready", "load", "labels")

    @property
    def is_well(self) -> bool:
        """Whether the instance is ready, alive and not critical. Load balancing prefers such instances."""
        return self.ready and self.status == "alive" and self.health is not Health.CRITICAL

    @property
    def node_id(self) -> str:
        """The unique id of the instance's node. Alias of `node`."""
        return self.node


def unavailable_reason(instance: Instance) -> str:
    """Return why an instance gets no calls, or only gets them as a fallback; empty if it is healthy and ready."""
    if instance.external:
        return f"it is an external service; it listens at {instance.endpoint}"
    if not instance.ready:
        return instance.note or "it takes no new calls: its node drains, or an operator has drained it"
    if instance.status != "alive":
        return "its node has left" if instance.status == "left" else f"its node is {instance.status}"
    return "" if instance.is_well else instance.note or "its checks say that it is critical"


def instance_of(member: Member, offer: Offer) -> Instance:
    """Build an instance from a member's offer of one service, and from that member's status."""
    trouble = ""
    if member.state in (NodeState.STALLED, NodeState.WEDGED):
        trouble = "its event loop is blocked"
    elif offer.beyond is not None and offer.beyond.cut:
        trouble = f"the link to cluster {offer.beyond.clusters[0]} is cut"
    return Instance(
        service=offer.name,
        node=member.node,
        node_name=member.name,
        methods=offer.methods,
        version=offer.version,
        capabilities=frozenset(offer.capabilities),
        labels=offer.labels,
        weight=min(max(offer.weight, 1), 1000),
        health=Health.CRITICAL if trouble else _health(offer.health),
        load=min(max(offer.load, 0), 10) / 10,
        endpoint=offer.endpoint,
        # A stalled node's instance stays ready, but is critical, so it gets calls only as a fallback.
        ready=offer.ready and member.state in (NodeState.SERVING, NodeState.STALLED),
        status=member.status,
        external=offer.external,
        revision=(member.generation, offer.revision),
        note=trouble or offer.note,
        beyond=offer.beyond,
        idempotent=frozenset([f"{offer.name}.{one}" if offer.methods else one for one in offer.idempotent]),
        variants=offer.variants,
    )


def with_variant(instance: Instance, variant: Variant) -> Instance:
    """Return an instance as one of its serving clients offers it."""
    capabilities = frozenset(variant.capabilities)
    return msgspec.structs.replace(instance, version=variant.version, capabilities=capabilities, variants=())


def targets_of(instance: Instance) -> tuple[str, ...]:
    """Return the names under which an instance can be called; none for an external service."""
    if instance.external:
        return ()
    return tuple([f"{instance.service}.{method}" for method in instance.methods]) or (instance.service,)


def _health(value: str) -> Health:
    try:
        return Health(value)
    except ValueError:
        return Health.WARNING  # a value from a later version
