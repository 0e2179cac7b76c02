"""A registry that holds what a test says, and instances to put there."""

from collections.abc import Mapping
from typing import Any

from fdn.registry.instance import Instance
from fdn.services.http.catalog import Catalog

__all__ = ("Held", "catalog", "instance")


def instance(service: str = "web", node: str = "n1", endpoint: str = "10.0.0.1:80", **more: Any) -> Instance:
    """One that those outside may see."""
    return Instance(service, f"{node}-id", node, endpoint=endpoint, **more)


class Held:
    """Stands in for `node.registry`."""

    def __init__(self, *instances: Instance) -> None:
        self.revision = 0
        self._services: Mapping[str, tuple[Instance, ...]] = {}
        self.hold(*instances)

    def hold(self, *instances: Instance) -> None:
        """These, and no others, from now on. A service that is as it was stays the same object."""
        now = {
            name: tuple(one for one in instances if one.service == name)
            for name in sorted({one.service for one in instances})
        }
        self._services = {
            name: self._services[name] if self._services.get(name) == found else found for name, found in now.items()
        }
        self.revision += 1

    def services(self) -> Mapping[str, tuple[Instance, ...]]:
        return self._services


def catalog(*instances: Instance) -> Catalog:
    """What outsiders see of these."""
    made = Catalog(Held(*instances), 100)
    made.refresh()
    return made
