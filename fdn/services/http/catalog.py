"""The service catalog for programs outside fdn: the services that declare their own endpoint. Pure.

Only such services are of use to a proxy, Prometheus or `dig`. For Consul's blocking queries, each query result has an
index, which grows when the result changes. Hidden fields, such as load, change no index.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any, Final, Protocol

import msgspec

from fdn.registry.instance import Health, Instance
from fdn.transports.endpoint import Endpoint
from fdn.transports.errors import EndpointInvalid

__all__ = ("Catalog", "CatalogEntry", "RegistryReader", "entry_of", "target_groups")
_NOT_IN_LABELS: Final = re.compile(r"[^a-zA-Z0-9_]")


class RegistryReader(Protocol):
    """The members of `node.registry` that the catalog reads."""

    @property
    def revision(self) -> int: ...

    def services(self) -> Mapping[str, tuple[Instance, ...]]: ...


class CatalogEntry(msgspec.Struct, frozen=True):
    """One service instance, as programs outside fdn see it.

    Attributes:
        instance: The registry's instance, with its load and revision cleared.
        host: The address or host name of the instance's endpoint.
        tags: The capabilities, then the labels as `key=value`.
    """

    instance: Instance
    host: str
    port: int
    tags: tuple[str, ...]

    @property
    def id(self) -> str:
        return f"{self.instance.service}@{self.instance.id}"

    @property
    def health(self) -> Health:
        """The health that the instance reports, adjusted for its readiness and its node's status.

        An instance that takes no new work is critical. A passing instance on a suspected node has a warning.
        """
        if not self.instance.ready:
            return Health.CRITICAL
        if self.instance.health is Health.PASSING and self.instance.status != "alive":
            return Health.WARNING
        return self.instance.health


def entry_of(instance: Instance) -> CatalogEntry | None:
    """Return the catalog entry of an instance, or None if it has no endpoint that can be dialled."""
    if not instance.endpoint:
        return None
    try:
        at = Endpoint.parse(f"tcp://{instance.endpoint}")
        at.check_dialable()
    except EndpointInvalid:
        return None
    labels = sorted(f"{key}={value}" if value else key for key, value in instance.labels.items())
    public = msgspec.structs.replace(instance, load=0.0, revision=(0, 0))
    return CatalogEntry(public, at.host, at.port, (*sorted(instance.capabilities), *labels))


class Catalog:
    """The catalog entries by service, and the indexes for blocking queries.

    Args:
        registry: The source of the entries. `refresh` reads it again after it has changed.
        first: The first index. If it exceeds all indexes from before a restart, clients know that their results are
            stale.
    """

    def __init__(self, registry: RegistryReader, first: int) -> None:
        self._registry = registry
        # the registry's revision at the last `refresh`; -1 before the first
        self._revision = -1
        # each service's tuple from the registry, to be compared by identity
        self._seen: dict[str, tuple[Instance, ...]] = {}
        self._entry_cache: dict[
            str, dict[str, tuple[Instance, CatalogEntry | None]]
        ] = {}  # service -> id -> (instance, its entry)
        self._entries: dict[str, tuple[CatalogEntry, ...]] = {}
        self._spellings: dict[str, set[str]] = {}  # the service names, by their lower-case form
        self._indexes: dict[str, int] = {}  # each service's index, by its lower-case name
        self._index = first
        self._names_index = self._removal_index = first

    def refresh(self) -> None:
        """Apply the registry's changes. An unchanged service costs only one identity comparison."""
        if self._registry.revision == self._revision:
            return
        self._revision = self._registry.revision
        now = self._registry.services()
        for service in self._seen.keys() - now.keys():
            del self._seen[service], self._entry_cache[service]
            self._put(service, ())
        for service, instances in now.items():
            if instances is not self._seen.get(service):
                self._seen[service] = instances
                former, made = self._entry_cache.get(service, {}), {}
                for instance in instances:
                    kept = former.get(instance.id)
                    if kept is None or kept[0] is not instance:
                        kept = instance, entry_of(instance)
                    made[instance.id] = kept
                self._entry_cache[service] = made
                self._put(service, tuple(entry for _, entry in made.values() if entry is not None))

    def services(self) -> Mapping[str, tuple[CatalogEntry, ...]]:
        """Return the entries of every service that has any."""
        return self._entries

    def entries(self, service: str) -> tuple[CatalogEntry, ...]:
        """Return the entries of one service, ordered by node id. The name's case is ignored, as in DNS and Consul."""
        return sum((self._entries[name] for name in sorted(self._spellings.get(service.lower(), ()))), ())

    @property
    def index(self) -> int:
        """The index that grows with every change of the catalog."""
        return self._index

    @property
    def names_index(self) -> int:
        """The index that grows when the set of services, or a service's tags, change."""
        return self._names_index

    def index_of(self, service: str) -> int:
        """Return the index of one service. All unknown services share the index of the latest removal."""
        return self._indexes.get(service.lower(), self._removal_index)

    def _put(self, service: str, entries: tuple[CatalogEntry, ...]) -> None:
        """Replace a service's entries, and advance the indexes if they differ. Empty `entries` remove the service."""
        former = self._entries.get(service, ())
        if entries == former:
            return
        self._index += 1
        # The service has appeared or disappeared, or its tags have changed.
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
            self._removal_index = self._index


def target_groups(entries: Iterable[CatalogEntry]) -> list[dict[str, Any]]:
    """Return one target group per instance, because each instance has its own labels."""
    return [{"targets": [_target(entry)], "labels": _labels(entry)} for entry in entries]


def _target(entry: CatalogEntry) -> str:
    return f"[{entry.host}]:{entry.port}" if ":" in entry.host else f"{entry.host}:{entry.port}"


def _labels(entry: CatalogEntry) -> dict[str, str]:
    instance = entry.instance
    labels = {
        "__meta_fdn_service": instance.service,
        "__meta_fdn_node": instance.node_name,
        "__meta_fdn_health": entry.health.value,
        "__meta_fdn_version": instance.version,
        # Between commas, so that a relabelling rule can look for ",gpu,".
        "__meta_fdn_capabilities": f",{','.join(sorted(instance.capabilities))},",
    }
    return labels | {
        f"__meta_fdn_label_{_NOT_IN_LABELS.sub('_', key)}": value for key, value in sorted(instance.labels.items())
    }
