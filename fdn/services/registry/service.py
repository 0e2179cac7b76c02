"""`node.registry`: who serves what, read from the local index, and what users say of their own services."""

from collections.abc import Callable, Collection, Mapping, Sequence

from fdn.errors import BadRequest
from fdn.handlers.services import valid_name
from fdn.messages.offers import Offer
from fdn.services.registry.check import Looking, checks_of
from fdn.services.registry.description import Description
from fdn.services.registry.directory import RegistryDirectory
from fdn.services.registry.instance import Instance
from fdn.services.registry.own_services import OwnServices
from fdn.services.registry.watching import Watch

__all__ = ("Registry",)


class Registry:
    """Every instance of every service in the cluster. What is read is local, and at most moments old."""

    def __init__(self, directory: RegistryDirectory, upkeep: OwnServices, check_running: Callable[[], None]) -> None:
        self._directory = directory
        self._index = directory.index
        self._own_services = upkeep
        self._check_running = check_running

    def __repr__(self) -> str:
        return f"<registry services={len(self.services())} revision={self.revision}>"

    # -- who is there

    @property
    def revision(self) -> int:
        """Grows with every change that is seen here."""
        return self._index.revision

    def services(self) -> Mapping[str, tuple[Instance, ...]]:
        """All instances by service: a snapshot that never changes."""
        return self._index.services()

    def instances(self, service: str, *, match: str | None = None) -> tuple[Instance, ...]:
        """The instances of a service, by node id, however they are; with `match` those that match, best first.

        Args:
            service: Dotted name; of one that nobody has there are none.
            match: Such as `gpu & version>=1.2 & zone=eu`; see `find`.

        Raises:
            BadRequest: The match cannot be read.
        """
        if match is None:
            return self._index.instances(service)
        return self._directory.queries.find(match, service)

    def find(self, match: str) -> tuple[Instance, ...]:
        """Instances of any service by what they can do: those that can take work first, then by wishes, health, load.

        ```python
        node.registry.find("gpu & version>=1.2 & (zone=eu | zone=us) & ssd?")
        ```

        A word is a capability, or a label of that name. `=`, `!=`, `<`, `<=`, `>`, `>=` compare a label, or `version`,
        `weight`, `load`, `health`, `status`, `node`, `service`; `*` in a value stands for anything. `&` is and, `|` or,
        `!` not; a `?` behind a term makes it a wish.

        Raises:
            BadRequest: The match cannot be read; a caret shows where.
        """
        return self._directory.queries.find(match)

    def watch(self, service: str = "") -> Watch:
        """Follow the instances of a service, or of all: `async for change in ...` with `before` and `after`.

        It begins with those that there are. See `Watch`.
        """
        return self._directory.watches.add(
            Watch(service, self._index.instances(service) if service else self._index.every())
        )

    # -- our own

    def register(
        self,
        service: str,
        *,
        endpoint: str,
        version: str = "",
        capabilities: Collection[str] = (),
        labels: Mapping[str, str] | None = None,
        weight: int = 1,
        checks: Sequence[Looking] = (),
    ) -> None:
        """Tell the cluster of a service that is no fdn service: a database, say. This node looks after it.

        It is gone when this node is. To register it again replaces what was said.

        Args:
            service: Dotted name; not one that this node serves itself.
            endpoint: `host:port` where it listens.
            version: Its own.
            capabilities: What it can do.
            labels: What else is to be said of it.
            weight: 1 to 1000.
            checks: See `fdn.Check`.

        Raises:
            ConfigError: One of them is not possible.
            Conflict: This node serves a service of this name.
            BadRequest: There are too many.
            Overloaded: All that this node offers is more than members accept.
        """
        looking = checks_of(service, checks)
        if any(check.scheme in ("call", "heartbeat") for check in looking):
            raise BadRequest(
                f"external service {service!r} cannot be called by fdn", hint="check tcp:, http: or script:"
            )
        description = Description(service, labels or {}, weight, endpoint)
        offer = Offer(valid_name(service), version=version, capabilities=tuple(sorted(capabilities)), external=True)
        self._own().register(offer, description, looking)

    def deregister(self, service: str) -> None:
        """Tell no more of an external service.

        Raises:
            NotFound: It was not registered here.
        """
        self._own().deregister(service)

    def hold(self, service: str) -> None:
        """Take no new calls to one service of this node; `resume` ends it. What has begun, or still comes, is done.

        Raises:
            NotFound: This node has no such service.
        """
        self._own().set_held(service, True)

    def resume(self, service: str) -> None:
        """Take calls again.

        Raises:
            NotFound: This node has no such service.
        """
        self._own().set_held(service, False)

    def beat(self, service: str) -> None:
        """Say that a service with the check `heartbeat` is well.

        Raises:
            NotFound: It has none.
        """
        self._own().checking.beat(service)

    def look(self, service: str) -> None:
        """Have the checks of a service run now, and not only when they are due.

        Raises:
            NotFound: It has none.
        """
        self._own().checking.look(service)

    def _own(self) -> OwnServices:
        """What looks after our services, while there are any."""
        self._check_running()
        return self._own_services
