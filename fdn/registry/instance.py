"""A service instance: a node's own handler of a service, or a serving client, as every member sees it."""

import enum
from collections.abc import Mapping
from typing import Final

import msgspec

from fdn.messages.offers import OWN_HANDLER, Beyond, ClientOffer, Offer, Variant
from fdn.runtime.membership.view import Member, NodeState

__all__ = (
    "HEALTH_RANK",
    "Health",
    "Instance",
    "health_of",
    "instances_of",
    "targets_of",
    "unavailable_reason",
    "with_variant",
)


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
    """A node's own handler of a service, or a client that serves it, as the node reports it.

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
        revision: The node's boot generation and change count at the last change of its own instance.
        note: A human-readable reason for the health.
        beyond: The route to a federated service, or None. Instances in the local cluster take precedence.
        idempotent: The names of the idempotent handlers.
        variants: The versions and capabilities behind a gateway, if they differ. `match` tests each one.
        client: The id of the serving client; empty for a node's own handler.
        client_name: The name of the serving client.
        concurrency: The number of calls that a serving client runs at once; 0 for a node's own handler.
        keeps_keys: Whether the instance is critical or moves only for the moment, so that it still gets its keys.
        node_tags: The node's tags, which `match` reads as default labels. A serving client and a federated service
            run elsewhere, and have none.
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
    client: str = ""
    client_name: str = ""
    concurrency: int = 0
    keeps_keys: bool = False
    node_tags: Mapping[str, str] = {}

    _columns = ("service", "node_name", "version", "health", "ready", "load", "labels")

    @property
    def is_well(self) -> bool:
        """Whether the instance is ready, alive and not critical. Load balancing prefers such instances."""
        return self.ready and self.status == "alive" and self.health is not Health.CRITICAL

    @property
    def id(self) -> str:
        """The id of the serving client, or else of the node. `TARGET@ID` addresses the instance."""
        return self.client or self.node

    @property
    def place(self) -> str:
        """The name of the serving client with that of its node, or else the name of the node, for people."""
        return f"{self.client_name or self.client} via {self.node_name}" if self.client else self.node_name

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


def instances_of(member: Member, offer: Offer) -> list[Instance]:
    """Build the instances of a member's offer of one service, with that member's status."""
    return [_instance_of(member, offer, it) for it in offer.clients or [offer]]


def _instance_of(member: Member, offer: Offer, own: Offer | ClientOffer) -> Instance:
    client = own if isinstance(own, ClientOffer) else OWN_HANDLER
    trouble = ""
    if member.state in (NodeState.STALLED, NodeState.WEDGED):
        trouble = "its event loop is blocked"
    elif offer.beyond is not None and offer.beyond.cut:
        trouble = f"the link to cluster {offer.beyond.clusters[0]} is cut"
    health = Health.CRITICAL if trouble else health_of(own.health)
    is_moving = member.state is NodeState.DRAINING and bool(client.id) and health is not Health.CRITICAL
    return Instance(
        service=offer.name,
        node=member.node,
        node_name=member.name,
        methods=own.methods,
        version=own.version,
        capabilities=frozenset(own.capabilities),
        labels=own.labels,
        weight=min(max(own.weight, 1), 1000),
        health=health,
        load=min(max(own.load, 0), 10) / 10,
        endpoint=own.endpoint,
        # A stalled node's instance stays ready, but is critical, so it gets calls only as a fallback.
        ready=own.ready and member.state in (NodeState.SERVING, NodeState.STALLED),
        status=member.status,
        external=offer.external,
        revision=(member.generation, 0 if client.id else offer.revision),
        note=trouble or own.note,
        beyond=offer.beyond,
        idempotent=frozenset([f"{offer.name}.{one}" if own.methods else one for one in own.idempotent]),
        variants=() if offer.clients else offer.variants,
        client=client.id,
        client_name=client.name,
        concurrency=max(client.concurrency, 0),
        keeps_keys=(client.keeps_keys or is_moving) and own.ready and not trouble and member.status == "alive",
        node_tags={} if client.id or offer.beyond else member.tags,
    )


def with_variant(instance: Instance, variant: Variant) -> Instance:
    """Return an instance as one of its variants."""
    capabilities = frozenset(variant.capabilities)
    return msgspec.structs.replace(instance, version=variant.version, capabilities=capabilities, variants=())


def targets_of(instance: Instance) -> tuple[str, ...]:
    """Return the names under which an instance can be called; none for an external service."""
    if instance.external:
        return ()
    return tuple([f"{instance.service}.{method}" for method in instance.methods]) or (instance.service,)


def health_of(value: str) -> Health:
    """Return the health that an offer names."""
    try:
        return Health(value)
    except ValueError:
        return Health.WARNING  # a value from a later version
