"""`node.registry`: queries of the local service index, and the registration and control of this node's services."""

import contextlib
import logging
from collections.abc import Callable, Collection, Mapping, Sequence

import msgspec

from fdn.errors import BadRequest, Error, NotFound
from fdn.handlers.services import valid_name
from fdn.messages.offers import Offer
from fdn.registry.check import CheckSpec, checks_of
from fdn.registry.description import ServiceDescription
from fdn.registry.instance import Instance
from fdn.registry.own_services import OwnServices
from fdn.registry.routing_table import RegistryDirectory
from fdn.registry.stored_registrations import Registration, StoredRegistrations
from fdn.registry.watching import Watch
from fdn.system_requests.handle import Handle

__all__ = ("Registry",)

_log = logging.getLogger(__name__)


class Registry(Handle):
    """The service registry: `node.registry`. Reads use a local, eventually consistent copy."""

    def __init__(
        self,
        directory: RegistryDirectory,
        own_services: OwnServices,
        stored: StoredRegistrations,
        check_running: Callable[[], None],
    ) -> None:
        self._directory = directory
        self._index = directory.index
        self._own_services = own_services
        self._stored = stored
        self._check_running = check_running

    def __repr__(self) -> str:
        return f"<registry services={len(self.services())} revision={self.revision}>"

    # -- queries

    @property
    def revision(self) -> int:
        """A number that increases with every change of the local copy."""
        return self._index.revision

    def services(self) -> Mapping[str, tuple[Instance, ...]]:
        """All instances by service: a snapshot that never changes."""
        return self._index.services()

    def instances(self, service: str, *, match: str | None = None) -> tuple[Instance, ...]:
        """Return the instances of `service` in any health, sorted by node id. An unknown service has none.

        Pass `match` to filter and rank the instances as `find` does.

        Raises:
            BadRequest: `match` has a syntax error, or a label compares differently as a number and as a version.
        """
        if match is None:
            return self._index.instances(service)
        return self._directory.queries.find(match, service)

    def find(self, match: str) -> tuple[Instance, ...]:
        """Return the matching instances of all services, ranked by availability, preferences, health and load.

        ```python
        node.registry.find("gpu & version>=1.2 & (zone=eu | zone=us) & ssd?")
        ```

        A word tests for a capability or label. `=`, `!=`, `<`, `<=`, `>` and `>=` compare a label or field. The fields
        are `version`, `weight`, `load`, `health`, `status`, `node` and `service`. `*` is a wildcard in values. `&`, `|`
        and `!` mean and, or and not. A trailing `?` turns a term into a preference.

        Raises:
            BadRequest: `match` has a syntax error, or a label compares differently as a number and as a version.
        """
        return self._directory.queries.find(match)

    def watch(self, service: str = "") -> Watch:
        """Iterate over the current instances of `service`, then over each change. An empty name selects all."""
        return self._directory.watches.add(
            Watch(service, self._index.instances(service) if service else self._index.every())
        )

    # -- this node's services

    def register(
        self,
        service: str,
        *,
        endpoint: str,
        version: str = "",
        capabilities: Collection[str] = (),
        labels: Mapping[str, str] | None = None,
        weight: int = 1,
        checks: Sequence[CheckSpec] = (),
    ) -> None:
        """Register an external service, such as a database. This node runs its health checks.

        The registration belongs to this program, as a service does. Registering the name again replaces the entry, also
        one that `fdn service register` has stored. If the endpoint is unchanged, the entry keeps its hold and the
        results of its checks.

        Args:
            service: A dotted name that this node does not serve.
            endpoint: The service's own `host:port`, for consumers outside fdn.
            version: The version of the service.
            capabilities: Capabilities that callers can select with `match`.
            labels: Labels that callers can select with `match`, such as `{"zone": "eu"}`.
            weight: The load balancing weight, from 1 to 1000.
            checks: Health checks, as `fdn.Check` objects, strings or functions.

        Raises:
            ConfigError: An argument is invalid.
            Conflict: This node serves a service of this name.
            BadRequest: The node has too many external services, or a check needs an fdn service.
            Overloaded: The node's offers exceed the size that members accept.
        """
        self._register(service, endpoint, version, capabilities, labels, weight, checks)
        self._stored.put(service, None)

    def _register_and_store(self, wanted: Registration) -> bool:
        """Register a service for an operator, and return whether the registration outlives this node's process."""
        former = self._stored.entries.get(wanted.service)
        was_held = wanted.service in self._stored.held
        self._stored.put(wanted.service, wanted, is_held=self._own().is_held_at(wanted.service, wanted.endpoint))
        try:
            self._register(**msgspec.structs.asdict(wanted))
        except Error:
            self._stored.put(wanted.service, former, is_held=was_held)
            raise
        return self._stored.file is not None

    def _register_stored(self) -> None:
        """Register the stored services at the node's start. A refused one stays stored until it is deregistered."""
        for entry in self._stored.entries.values():
            try:
                self._register(**msgspec.structs.asdict(entry), is_held=entry.service in self._stored.held)
            except Error as error:
                _log.error("the stored external service %s is not announced: %s", entry.service, error)

    def _register(
        self,
        service: str,
        endpoint: str,
        version: str,
        capabilities: Collection[str],
        labels: Mapping[str, str] | None,
        weight: int,
        checks: Sequence[CheckSpec],
        is_held: bool = False,
    ) -> None:
        parsed_checks = checks_of(service, checks)
        if any(check.scheme in ("call", "heartbeat") for check in parsed_checks):
            raise BadRequest(
                f"external service {service!r} cannot be called by fdn", hint="check tcp:, http: or script:"
            )
        description = ServiceDescription(service, labels or {}, weight, endpoint)
        offer = Offer(valid_name(service), version=version, capabilities=tuple(sorted(capabilities)), external=True)
        self._own().register(offer, description, parsed_checks, is_held=is_held)

    def deregister(self, service: str) -> None:
        """Remove an external service.

        Raises:
            NotFound: This node has no such service.
        """
        own, is_stored = self._own(), service in self._stored.entries
        self._stored.put(service, None)
        # The start may have refused a stored registration.
        with contextlib.suppress(NotFound) if is_stored else contextlib.nullcontext():
            own.deregister(service)

    def hold(self, service: str) -> None:
        """Take a local service out of load balancing until `resume`. Running and late calls still finish.

        Raises:
            NotFound: This node has no such service.
        """
        self._set_held(service, True)

    def resume(self, service: str) -> None:
        """Return a held service to load balancing.

        Raises:
            NotFound: This node has no such service.
        """
        self._set_held(service, False)

    def _set_held(self, service: str, is_held: bool) -> None:
        own = self._own()
        self._stored.put(service, self._stored.entries.get(service), is_held=is_held)
        own.set_held(service, is_held)

    def beat(self, service: str) -> None:
        """Send a heartbeat to the service's `heartbeat` check.

        Raises:
            NotFound: The service has no heartbeat check.
        """
        self._own().checker.beat(service)

    def look(self, service: str) -> None:
        """Run the health checks of `service` immediately.

        Raises:
            NotFound: The service has no checks.
        """
        self._own().checker.check_now(service)

    def _own(self) -> OwnServices:
        """Return the state of this node's services, after checking that the node is running."""
        self._check_running()
        return self._own_services
