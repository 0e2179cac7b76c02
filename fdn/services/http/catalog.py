"""The service catalog for programs outside fdn: the services that declare their own endpoint. Pure.

Only these are of use to a proxy, Prometheus or `dig`. Each answer that a client can wait for has an index, which grows
when that answer changes. Hidden fields, such as load, change no index.
"""

from collections.abc import Mapping
from typing import Protocol

import msgspec

from fdn.registry.instance import Health, Instance
from fdn.transports.endpoint import Endpoint
from fdn.transports.errors import EndpointInvalid

__all__ = ("Catalog", "CatalogEntry", "RegistryReader", "entry_of")


class RegistryReader(Protocol):
    """What is needed of `node.registry`."""

    @property
    def revision(self) -> int: ...

    def services(self) -> Mapping[str, tuple[Instance, ...]]: ...


class CatalogEntry(msgspec.Struct, frozen=True):
    """One instance, as outsiders see it.

    Attributes:
        instance: What the registry says, but for what is not told.
        host: An address or a name.
        port: Where it listens there.
        tags: Capabilities, then labels as `key=value`.
    """

    instance: Instance
    host: str
    port: int
    tags: tuple[str, ...]

    @property
    def id(self) -> str:
        """Unique in the cluster."""
        return f"{self.instance.service}@{self.instance.node}"

    @property
    def health(self) -> Health:
        """As its owner says; one that takes no new work is critical, and one whose node is suspected gives warning."""
        if not self.instance.ready:
            return Health.CRITICAL
        if self.instance.health is Health.PASSING and self.instance.status != "alive":
            return Health.WARNING
        return self.instance.health


def entry_of(instance: Instance) -> CatalogEntry | None:
    """What outsiders see of an instance; None if it is not for them, or says an address that is none."""
    if not instance.endpoint:
        return None
    try:
        at = Endpoint.parse(f"tcp://{instance.endpoint}")
        at.check_dialable()
    except EndpointInvalid:
        return None
    labels = sorted(f"{key}={value}" if value else key for key, value in instance.labels.items())
    told = msgspec.structs.replace(instance, load=0.0, revision=(0, 0))
    return CatalogEntry(told, at.host, at.port, (*sorted(instance.capabilities), *labels))


class Catalog:
    """All entries by service, and the indexes of what can be asked about them.

    Args:
        registry: Where they come from; read when something is asked after a change.
        first: The first index. One that is higher than all before a restart tells clients that much is new.
    """

    def __init__(self, registry: RegistryReader, first: int) -> None:
        self._registry = registry
        self._revision = -1
        self._seen: dict[str, tuple[Instance, ...]] = {}
        self._made: dict[
            str, dict[str, tuple[Instance, CatalogEntry | None]]
        ] = {}  # service -> node -> from what, and what
        self._entries: dict[str, tuple[CatalogEntry, ...]] = {}
        self._spellings: dict[str, set[str]] = {}  # by name in lower case
        self._indexes: dict[str, int] = {}  # by name in lower case
        self._index = first
        self._names_index = self._gone_index = first

    def refresh(self) -> None:
        """Take over what has changed. Costs a comparison a service, and more only for those that changed."""
        if self._registry.revision == self._revision:
            return
        self._revision = self._registry.revision
        now = self._registry.services()
        for service in self._seen.keys() - now.keys():
            del self._seen[service], self._made[service]
            self._put(service, ())
        for service, instances in now.items():
            if instances is not self._seen.get(service):
                self._seen[service] = instances
                former, made = self._made.get(service, {}), {}
                for instance in instances:
                    kept = former.get(instance.node)
                    if kept is None or kept[0] is not instance:
                        kept = instance, entry_of(instance)
                    made[instance.node] = kept
                self._made[service] = made
                self._put(service, tuple(entry for _, entry in made.values() if entry is not None))

    def services(self) -> Mapping[str, tuple[CatalogEntry, ...]]:
        """Those that have an entry."""
        return self._entries

    def entries(self, service: str) -> tuple[CatalogEntry, ...]:
        """The entries of one service, by node id. DNS and Consul ignore the letter case of its name."""
        return sum((self._entries[name] for name in sorted(self._spellings.get(service.lower(), ()))), ())

    @property
    def index(self) -> int:
        """Of everything."""
        return self._index

    @property
    def names_index(self) -> int:
        """Of which services there are, with which tags."""
        return self._names_index

    def index_of(self, service: str) -> int:
        """Of one service, there or not."""
        return self._indexes.get(service.lower(), self._gone_index)

    def _put(self, service: str, entries: tuple[CatalogEntry, ...]) -> None:
        former = self._entries.get(service, ())
        if entries == former:
            return
        self._index += 1
        if not (former and entries) or {entry.tags for entry in former} != {entry.tags for entry in entries}:
            self._names_index = self._index
        folded = service.lower()
        self._indexes[folded] = self._index
        spellings = self._spellings.setdefault(folded, set())
        if entries:
            self._entries[service] = entries
            spellings.add(service)
        else:
            del self._entries[service]
            spellings.remove(service)
        if not spellings:
            del self._spellings[folded], self._indexes[folded]
            self._gone_index = self._index
