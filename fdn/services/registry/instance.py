"""One service on one node, as everybody sees it."""

import enum
from collections.abc import Mapping
from typing import Final

import msgspec

from fdn.messages.offers import Beyond, Offer
from fdn.runtime.view import Member, NodeState

__all__ = ("HEALTH_RANK", "Health", "Instance", "instance_of", "targets_of", "why_not")


class Health(enum.StrEnum):
    """How an instance is, by its owner's checks."""

    PASSING = "passing"
    WARNING = "warning"  # it works, and somebody should look
    CRITICAL = "critical"  # asked only when no other is better


HEALTH_RANK: Final = {health: rank for rank, health in enumerate(Health)}  # the best first


class Instance(msgspec.Struct, frozen=True):
    """One service on one node. Its owner alone speaks for it.

    Attributes:
        service: Dotted name.
        node: Node id of the owner.
        node_name: The owner's name for people.
        methods: Empty for a plain function, and for an external service.
        version: The service's own.
        capabilities: What it can do.
        labels: What else is said of it.
        weight: How much work it should get beside the others, 1 to 1000.
        health: See `Health`. A node whose user loop stands still is critical, whatever its checks said last.
        load: 0 idle to 1 full, in steps of a tenth.
        endpoint: `host:port` where the service itself listens, for whoever does not speak fdn; empty: only by fdn.
        ready: Whether it takes new work: not while it starts, drains, or is told not to.
        status: The owner's, `alive` or `suspect`.
        external: It is no fdn service: the owner only tells of it and looks after it.
        revision: (life, count) of the owner when it last said something else of this instance.
        note: Why the health is what it is, for people.
        beyond: For a service of another cluster, which the node is a gateway to.
        idempotent: What can be called there and may run twice.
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

    _columns = ("service", "node_name", "version", "health", "ready", "load", "labels")

    @property
    def is_well(self) -> bool:
        """Whether it should be asked before others."""
        return self.ready and self.status == "alive" and self.health is not Health.CRITICAL

    @property
    def node_id(self) -> str:
        """The unique id of the instance's node. Alias of `node`."""
        return self.node


def why_not(instance: Instance) -> str:
    """Why an instance gets no calls, or only while no other is better; empty if it is one of the best."""
    if instance.external:
        return f"it is no fdn service; it listens at {instance.endpoint}"
    if not instance.ready:
        return instance.note or "it takes no new calls: its node drains, or somebody holds it"
    if instance.status != "alive":
        return f"its node is {instance.status}"
    return "" if instance.is_well else instance.note or "its checks say that it is critical"


def instance_of(member: Member, offer: Offer) -> Instance:
    """What a member's record says of one service, and membership of the member."""
    trouble = ""
    if member.state in (NodeState.STALLED, NodeState.WEDGED):
        trouble = "its event loop stands still"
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
        ready=offer.ready and member.state in (NodeState.SERVING, NodeState.STALLED),
        status=member.status,
        external=offer.external,
        revision=(member.incarnation[0], offer.revision),
        note=trouble or offer.note,
        beyond=offer.beyond,
        idempotent=frozenset([f"{offer.name}.{one}" if offer.methods else one for one in offer.idempotent]),
    )


def targets_of(instance: Instance) -> tuple[str, ...]:
    """What can be called there by fdn."""
    if instance.external:
        return ()
    return tuple([f"{instance.service}.{method}" for method in instance.methods]) or (instance.service,)


def _health(said: str) -> Health:
    try:
        return Health(said)
    except ValueError:
        return Health.WARNING  # a word of a later version
