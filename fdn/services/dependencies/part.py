"""The part that reports which targets this node's services have called. The requester merges all nodes' replies."""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from fdn.runtime.parts.part import Part

__all__ = ("CALLED", "DependenciesPart", "called")

CALLED: Final = "fdn.node.called"


class DependenciesPart(Part):
    """Serves `fdn.node.called` from the tables that the dispatcher and the directory keep."""

    async def handle_request(self, name: str, payload: Any) -> dict[str, Any]:
        routes, callees = dict(self.kernel.directory.routes), self.kernel.dispatcher.callees()
        # An actor class forwards calls to each actor's holder, with `@NODE`. That must not hide the first caller.
        for target in (target for target, route in routes.items() if route.is_actor and "@" not in target):
            if (name := target.rpartition(".")[0]) in callees:
                callees[name] = tuple(it for it in callees[name] if it != target)
        return called(callees, routes)


def called(by_services: Mapping[str, Iterable[str]], by_node: Iterable[str]) -> dict[str, Any]:
    """Return the reply to `fdn.node.called`. Its "others" are the targets that no service of the node has called.

    Args:
        by_services: For each service of this node, the targets that it has called.
        by_node: All targets that this node has called and that are still offered.
    """
    found = {name: _user_targets(targets) for name, targets in by_services.items()}
    known = {target for targets in found.values() for target in targets}
    others = [target for target in _user_targets(by_node) if target not in known]
    return {"services": {name: targets for name, targets in found.items() if targets}, "others": others}


def _user_targets(targets: Iterable[str]) -> list[str]:
    """Return the distinct targets without their `@NODE`, and without fdn's own services."""
    names = {target.partition("@")[0] for target in targets}
    return sorted(name for name in names if not name.startswith(("fdn.", "federation.")))
