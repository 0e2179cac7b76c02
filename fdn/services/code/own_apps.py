"""Describes this node's handlers, and the callers that its metrics and traces have recorded.

A *contract* is a handler's name, parameters and reply type. `fdn code callers` and `fdn code breaks` read the result.
"""

import sys
from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, Any

from fdn.runtime.diagnostics.loaded_code import LOADED, module_name
from fdn.services.code.contracts import Contract, contracts_of, definition_of
from fdn.services.code.requests import NodeApps, SeenCall

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("OwnApps",)


class OwnApps:
    """The contracts of a node's apps, which cannot change while it runs. The constructor blocks.

    Attributes:
        packages: The top-level packages that define the handlers.
    """

    def __init__(self, kernel: "Kernel") -> None:
        self._kernel, apps = kernel, kernel.node._apps
        self._declared = [contract for app in apps for contract, _ in contracts_of(app, kernel.injected)]
        children = ((app.name, it) for app in apps for it in app.children)
        self._children = [Contract("child", it.name, definition_of(it.function), app) for app, it in children]
        defined = [it.definition for it in (*self._declared, *self._children)]
        self.packages = {it.partition(".")[0] for it in defined} - {"fdn"}
        modules = {it.name for it in LOADED.application(self.packages)}
        with_main = any(it.startswith(f"{module_name('__main__')}.") for it in defined)
        self._references = [(app.name, _app_references(app, modules, with_main)) for app in apps]

    def describe(self) -> NodeApps:
        """Return the node's handlers, including those of `node.serve`, and the calls that it has seen."""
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
        seen = [it for it in dict.fromkeys(self._seen_calls()) if not it.target.startswith(("fdn.", "federation."))]
        return NodeApps(
            node=self._kernel.identity.name,
            apps=self._references,
            contracts=[*self._declared, *served],
            seen=seen,
            children=self._children,
            has_meanings=True,
        )

    def _seen_calls(self) -> Iterator[SeenCall]:
        """Yield the calls that this node has seen: from its services' callees, its meters and its recent spans."""
        kernel = self._kernel
        by_service = kernel.dispatcher.callees()
        attributed = {target for targets in by_service.values() for target in targets}
        # An actor's service forwards calls to the node that hosts the actor. That does not make it a caller.
        forwarded = {(it.owner, it.name) for it in self._declared if it.kind == "actor"}
        edges = ((service, target) for service, targets in by_service.items() for target in targets)
        yield from (SeenCall(*edge, "call") for edge in edges if edge not in forwarded)
        for meter in kernel.recorder.meters():
            target, caller = meter.target.partition("@")[0], f"@{kernel.identity.name}"
            if meter.activity == "event.out":
                yield SeenCall(caller, target, "publish")
            elif meter.activity in ("call.out", "cast.out") and target not in attributed:
                yield SeenCall(caller, target, "call")
        members = kernel.control.last_view.members
        # a span is a tuple with the meter at index 0, the trace context at 3, and the peer at 4
        entries = [it for it in list(kernel.recorder.spans.entries) if isinstance(it, tuple)]
        spans = {(it[0], it[4], bool(it[3] and it[3].parent_id)) for it in entries}
        for meter, peer, has_parent in spans:
            if meter.activity.endswith(".in") and peer and peer not in members:
                yield SeenCall("client", meter.target, "publish" if meter.activity == "event.in" else "call")
            elif meter.activity == "call.in" and peer and not has_parent:  # no parent span: not sent by a handler
                yield SeenCall(f"@{members[peer].name}", meter.target, "call")


def _app_references(app: Any, modules: Collection[str], with_main: bool) -> list[str]:
    """Return `MODULE:ATTRIBUTE` for each global that holds the app, from the entry point inwards.

    `sys.modules` lists a module when its import has ended, except for the main program.
    """
    loaded = sys.modules.copy()
    names = [*["__main__"] * with_main, *(name for name in reversed(loaded) if name in modules)]
    found = ((name, key) for name in names for key, value in vars(loaded[name]).copy().items() if value is app)
    return [f"{module_name(name)}:{key}" for name, key in found]
