"""Describes this node's handlers, and the callers that its tables of traffic have recorded."""

import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from fdn.runtime.loaded_code import module_name
from fdn.services.code.contracts import Contract, contracts_of, definition_of
from fdn.services.code.requests import NodeApps, SeenCall

if TYPE_CHECKING:
    from fdn.kernel import Kernel

__all__ = ("OwnApps",)


class OwnApps:
    """The apps of a node, which cannot change while it runs. The constructor blocks."""

    def __init__(self, kernel: "Kernel") -> None:
        self._kernel, apps = kernel, kernel.node._apps
        self._declared = [contract for app in apps for contract, _ in contracts_of(app, kernel.injected)]
        self.packages = {it.definition.partition(".")[0] for it in self._declared} - {"fdn"}
        modules = dict.fromkeys(it.definition.partition(".")[0] for it in self._declared)
        self._places = {app.name: next(_places(app, [*modules]), "") for app in apps}

    def describe(self) -> NodeApps:
        """Return the handlers, also those of `node.serve`, and the callers."""
        dispatcher, known = (
            self._kernel.dispatcher,
            {it.name for it in self._declared if it.kind in ("service", "actor")},
        )
        served = [
            Contract("service", target, definition_of(method.function), owner=service.name)
            for service in filter(None, map(dispatcher.service, dispatcher.callees()))
            for target, method in service.methods.items()
            if target not in known and method.relay is None
        ]
        seen = [it for it in dict.fromkeys(self._seen()) if not it.target.startswith(("fdn.", "federation."))]
        return NodeApps(self._kernel.identity.name, self._places, [*self._declared, *served], seen)

    def _seen(self) -> Iterator[SeenCall]:
        kernel = self._kernel
        by_service = kernel.dispatcher.callees()
        attributed = {target for targets in by_service.values() for target in targets}
        yield from (SeenCall(service, target, "call") for service, targets in by_service.items() for target in targets)
        for meter in kernel.recorder.meters():
            target, caller = meter.target.partition("@")[0], f"@{kernel.identity.name}"
            if meter.activity == "event.out":
                yield SeenCall(caller, target, "publish")
            elif meter.activity in ("call.out", "cast.out") and target not in attributed:
                yield SeenCall(caller, target, "call")
        members = kernel.control.last_view.members
        for meter, peer in {(entry[0], entry[4]) for entry in list(kernel.recorder.spans.entries)}:
            if meter.activity.endswith(".in") and peer and peer not in members:
                yield SeenCall("client", meter.target, "publish" if meter.activity == "event.in" else "call")


def _places(app: Any, packages: list[str]) -> Iterator[str]:
    """Yield `MODULE:ATTRIBUTE` for each global that holds the app, the modules that were imported last first."""
    for name, module in reversed(sys.modules.copy().items()):
        if module_name(name).partition(".")[0] in packages:
            yield from (f"{module_name(name)}:{key}" for key, value in vars(module).copy().items() if value is app)
