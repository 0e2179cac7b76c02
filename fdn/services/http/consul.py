"""The service catalog in the format of Consul's HTTP API, for programs that discover services through Consul. Pure.

It is read-only, and covers the endpoints that Traefik, vmagent, Prometheus and py-consul use. The cluster is the
datacenter. A node's membership status is the check `serfHealth`, and the health that an instance reports is the check
`service:ID`. An instance that takes no new work is in maintenance.

As in Consul, service names and tags match in any letter case, and `wait=` takes Go durations up to 10 minutes.
"""

import re
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from fdn.registry.instance import Health
from fdn.services.http.catalog import Catalog, CatalogEntry

__all__ = ("ConsulApi", "ConsulQuery", "ConsulRefusal")

_VERSION: Final = "1.20.0"  # the emulated Consul version; some clients request it, and expect a number
_UNSUPPORTED_FILTERS: Final = ("filter", "node-meta")
# The namespace for the UUIDs that are derived from node ids, because Consul's node ids are UUIDs.
_IDS: Final = uuid.UUID("6ba7b810-9dad-11d1-80b4-00c04fd430c8")


class ConsulRefusal(Exception):
    """A Consul request that fdn cannot serve."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


@dataclass(frozen=True, slots=True)
class ConsulQuery:
    """A parsed Consul request. Both callables may be called repeatedly, and reflect the current catalog.

    Attributes:
        index: Returns the result's index. The result is unchanged while its index is. It is 0 for a constant result.
        read: Returns the result, ready to be encoded as JSON.
    """

    index: Callable[[], int]
    read: Callable[[], Any]


class ConsulApi:
    """Serves the read-only requests of Consul's HTTP API."""

    def __init__(self, catalog: Catalog, datacenter: str, node: str, node_id: str, address: str) -> None:
        self._catalog = catalog
        self._datacenter = datacenter
        self._agent = self._node(node, node_id, address)
        self._checks: dict[str, tuple[int, list[msgspec.Raw]]] = {}  # each service's index and encoded checks

    def parse(self, path: str, query: Mapping[str, Sequence[str]]) -> ConsulQuery | None:
        """Parse a request's path and query parameters. Return None if the path is unknown.

        Raises:
            ConsulRefusal: The request names another datacenter, or uses an unsupported filter.
        """
        for pattern, make in self._PATHS:
            match = re.fullmatch(pattern, path)
            if match:
                self._check(query)
                return make(self, *match.groups(), query)
        return None

    def _check(self, query: Mapping[str, Sequence[str]]) -> None:
        for name in _UNSUPPORTED_FILTERS:
            if any(query.get(name, ())):
                raise ConsulRefusal(400, f"fdn does not filter by {name}; tag= and passing are understood")
        for datacenter in query.get("dc", ()):
            if datacenter.lower() not in ("", self._datacenter.lower()):
                raise ConsulRefusal(500, f"No path to datacenter: this is {self._datacenter}")

    # -- the endpoints

    def _self(self, query: Mapping[str, Sequence[str]]) -> ConsulQuery:
        config = {
            "Datacenter": self._datacenter,
            "PrimaryDatacenter": self._datacenter,
            "NodeName": self._agent["Node"],
            "NodeID": self._agent["ID"],
            "Server": False,
            "Revision": "",
            "Version": _VERSION,
        }
        # Status 1 is Serf's code for an alive member.
        member = {"Name": self._agent["Node"], "Addr": self._agent["Address"], "Tags": {}, "Status": 1}
        return _constant_query({"Config": config, "Member": member, "Meta": {}})

    def _datacenters(self, query: Mapping[str, Sequence[str]]) -> ConsulQuery:
        return _constant_query([self._datacenter])

    def _leader(self, query: Mapping[str, Sequence[str]]) -> ConsulQuery:
        # Every node names itself as the leader, with the default port of a Consul server.
        return _constant_query(f"{self._agent['Address']}:8300")

    def _nodes(self, query: Mapping[str, Sequence[str]]) -> ConsulQuery:
        def read() -> list[dict[str, Any]]:
            every = {entry.instance.node: self._node_of(entry) for entry in self._all_entries()}
            return [self._agent] + [node for node in every.values() if node["Node"] != self._agent["Node"]]

        return ConsulQuery(lambda: self._catalog.index, read)

    def _services(self, query: Mapping[str, Sequence[str]]) -> ConsulQuery:
        def read() -> dict[str, list[str]]:
            services = self._catalog.services()
            return {
                name: sorted({tag for entry in entries for tag in entry.tags}) for name, entries in services.items()
            }

        return ConsulQuery(lambda: self._catalog.names_index, read)

    def _catalog_of(self, service: str, query: Mapping[str, Sequence[str]]) -> ConsulQuery:
        def read() -> list[dict[str, Any]]:
            return [self._flat(entry) for entry in self._matching_entries(service, query)]

        return ConsulQuery(lambda: self._catalog.index_of(service), read)

    def _health_of(self, service: str, query: Mapping[str, Sequence[str]]) -> ConsulQuery:
        def read() -> list[dict[str, Any]]:
            return [
                {
                    "Node": self._node_of(entry),
                    "Service": self._service(entry),
                    "Checks": [_check_of_node(entry), *_checks_of_service(entry)],
                }
                for entry in self._matching_entries(service, query)
            ]

        return ConsulQuery(lambda: self._catalog.index_of(service), read)

    def _checks_of(self, service: str, query: Mapping[str, Sequence[str]]) -> ConsulQuery:
        def read() -> list[dict[str, Any]]:
            return [check for entry in self._catalog.entries(service) for check in _checks_of_service(entry)]

        return ConsulQuery(lambda: self._catalog.index_of(service), read)

    def _checks_in(self, state: str, query: Mapping[str, Sequence[str]]) -> ConsulQuery:
        def read() -> list[Any]:
            nodes = {entry.instance.node: entry for entry in self._all_entries()}
            found = [_check_of_node(entry) for _, entry in sorted(nodes.items())]
            if state == "any":
                return found + self._all_checks()
            found += (check for entry in self._all_entries() for check in _checks_of_service(entry))
            return [check for check in found if check["Status"] == state]

        return ConsulQuery(lambda: self._catalog.index, read)

    def _all_checks(self) -> list[msgspec.Raw]:
        """Return the encoded checks of all services, and re-encode only the services that have changed.

        Traefik requests all checks after every change, and only a few of thousands differ from the last time.
        """
        now: dict[str, tuple[int, list[msgspec.Raw]]] = {}
        for service, entries in self._catalog.services().items():
            index, cached = self._catalog.index_of(service), self._checks.get(service)
            if cached is None or cached[0] != index:
                checks = (check for entry in entries for check in _checks_of_service(entry))
                cached = index, [msgspec.Raw(msgspec.json.encode(check)) for check in checks]
            now[service] = cached
        self._checks = now
        return [check for _, checks in now.values() for check in checks]

    # Each path's pattern and its method, which gets the pattern's groups and then the query.
    _PATHS: Final[tuple[tuple[str, Callable[..., ConsulQuery]], ...]] = (
        ("/v1/agent/self", _self),
        ("/v1/catalog/datacenters", _datacenters),
        ("/v1/catalog/nodes", _nodes),
        ("/v1/catalog/services", _services),
        ("/v1/catalog/service/([^/]+)", _catalog_of),
        ("/v1/health/service/([^/]+)", _health_of),
        ("/v1/health/checks/([^/]+)", _checks_of),
        ("/v1/health/state/(any|passing|warning|critical)", _checks_in),
        ("/v1/status/leader", _leader),
    )

    # -- conversion to Consul's format

    def _all_entries(self) -> Iterator[CatalogEntry]:
        for entries in self._catalog.services().values():
            yield from entries

    def _matching_entries(self, service: str, query: Mapping[str, Sequence[str]]) -> Iterator[CatalogEntry]:
        """Yield the entries of `service` that match the query's `tag` and `passing` filters."""
        tags = {tag.lower() for tag in query.get("tag", ())}
        # Clients write `?passing`, `?passing=1` or `?passing=true`.
        only_passing = any(value.lower() not in ("0", "f", "false") for value in query.get("passing", ()))
        for entry in self._catalog.entries(service):
            if tags <= {*map(str.lower, entry.tags)} and not (only_passing and entry.health is not Health.PASSING):
                yield entry

    def _node_of(self, entry: CatalogEntry) -> dict[str, Any]:
        return self._node(entry.instance.node_name, entry.instance.node, entry.host)

    def _node(self, name: str, node: str, address: str) -> dict[str, Any]:
        return {
            "ID": str(uuid.uuid5(_IDS, node)),
            "Node": name,
            "Address": address,
            "Datacenter": self._datacenter,
            "TaggedAddresses": {"lan": address, "wan": address},
            "Meta": {},
        }

    def _service(self, entry: CatalogEntry) -> dict[str, Any]:
        instance = entry.instance
        return {
            "ID": entry.id,
            "Service": instance.service,
            "Tags": [*entry.tags],
            "Address": entry.host,
            "Port": entry.port,
            "Meta": dict(instance.labels) | ({"version": instance.version} if instance.version else {}),
            "Weights": {"Passing": instance.weight, "Warning": 1},
            "EnableTagOverride": False,
        }

    def _flat(self, entry: CatalogEntry) -> dict[str, Any]:
        """Return an entry in the flat format of `/v1/catalog/service`."""
        node, service = self._node_of(entry), self._service(entry)
        node["NodeMeta"] = node.pop("Meta")
        service["Name"] = service.pop("Service")
        return node | {f"Service{key}": it for key, it in service.items()}


def _constant_query(result: Any) -> ConsulQuery:
    return ConsulQuery(lambda: 0, lambda: result)


def _check_of_node(entry: CatalogEntry) -> dict[str, Any]:
    status = entry.instance.status
    health = Health.PASSING if status == "alive" else Health.WARNING
    return _check(entry, "serfHealth", "fdn membership", health, status)


def _checks_of_service(entry: CatalogEntry) -> Iterator[dict[str, Any]]:
    instance = entry.instance
    yield _check(
        entry, f"service:{entry.id}", instance.service, instance.health, instance.note, (instance.service, entry.tags)
    )
    if not instance.ready:
        yield _check(
            entry,
            f"_service_maintenance:{entry.id}",
            "Service Maintenance Mode",
            Health.CRITICAL,
            "it takes no new work",
            (instance.service, entry.tags),
        )


def _check(
    entry: CatalogEntry, check: str, name: str, health: Health, output: str, of: tuple[str, Iterable[str]] = ("", ())
) -> dict[str, Any]:
    """Return one check in Consul's format. `of` is the service's name and tags, and is empty for a node's check."""
    service, tags = of
    return {
        "Node": entry.instance.node_name,
        "CheckID": check,
        "Name": name,
        "Status": health.value,
        "Notes": "",
        "Output": output,
        "ServiceID": entry.id if service else "",
        "ServiceName": service,
        "ServiceTags": [*tags],
        "Type": "",
        "Definition": {},
    }
