"""`node.registry`: queries of the local service index, and the registration and control of this node's services."""

from collections.abc import Callable, Collection, Mapping, Sequence

from fdn.errors import BadRequest
from fdn.handlers.services import valid_name
from fdn.messages.offers import Offer
from fdn.registry.check import CheckSpec, checks_of
from fdn.registry.description import ServiceDescription
from fdn.registry.instance import Instance
from fdn.registry.own_services import OwnServices
from fdn.registry.routing_table import RegistryDirectory
from fdn.registry.watching import Watch
from fdn.system_requests.handle import Handle

__all__ = ("Registry",)


class Registry(Handle):
    """The service registry: `node.registry`. Reads use a local, eventually consistent copy."""

    def __init__(
        self, directory: RegistryDirectory, own_services: OwnServices, check_running: Callable[[], None]
    ) -> None:
        self._directory = directory
        self._index = directory.index
        self._own_services = own_services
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
            BadRequest: `match` has a syntax error. A caret marks the position.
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
            BadRequest: `match` has a syntax error. A caret marks the position.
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

        The registration ends with this node. Registering the name again replaces the entry. If the endpoint is
        unchanged, the entry keeps its hold and the results of its checks.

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
        parsed_checks = checks_of(service, checks)
        if any(check.scheme in ("call", "heartbeat") for check in parsed_checks):
            raise BadRequest(
                f"external service {service!r} cannot be called by fdn", hint="check tcp:, http: or script:"
            )
        description = ServiceDescription(service, labels or {}, weight, endpoint)
        offer = Offer(valid_name(service), version=version, capabilities=tuple(sorted(capabilities)), external=True)
        self._own().register(offer, description, parsed_checks)

    def deregister(self, service: str) -> None:
        """Remove an external service.

        Raises:
            NotFound: This node has no such service.
        """
        self._own().deregister(service)

    def hold(self, service: str) -> None:
        """Take a local service out of load balancing until `resume`. Running and late calls still finish.

        Raises:
            NotFound: This node has no such service.
        """
        self._own().set_held(service, True)

    def resume(self, service: str) -> None:
        """Return a held service to load balancing.

        Raises:
            NotFound: This node has no such service.
        """
        self._own().set_held(service, False)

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
