"""The handlers of the system requests that read and administer the registry, on the coordination channel.

They run on the control plane's loop, so the list of instances is served even while user code is stuck. Requests about
this node's own services need a running user loop.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, Unreachable
from fdn.registry.instance import Instance
from fdn.registry.own_services import OwnServices
from fdn.registry.routing_table import RegistryDirectory
from fdn.registry.service import Registry
from fdn.registry.stored_registrations import Registration
from fdn.runtime.control.control_plane import ControlPlane
from fdn.runtime.control.control_requests import SystemRequestHandler
from fdn.runtime.loops.loop_call import run_on

__all__ = ("describe", "instance_from", "registry_handlers")

_USER_LOOP_TIMEOUT_S: Final = 1.0  # longest wait for the user's loop
# The permission `call` reveals these fields.
_CALLERS_FIELDS: Final = ("client", "endpoint", "external", "health", "ready", "status")
_VERBATIM_FIELDS: Final = (
    "service",
    "methods",
    "version",
    "labels",
    "weight",
    "health",
    "load",
    "endpoint",
    "ready",
    "status",
    "external",
    "revision",
    "note",
)


def registry_handlers(
    control: ControlPlane, registry: Registry, own_services: OwnServices, loop: asyncio.AbstractEventLoop
) -> dict[str, SystemRequestHandler]:
    """Return the handlers of the registry's system requests, by name.

    Args:
        control: The control plane, on whose loop the handlers run.
        loop: The user's loop, to which `registry` and `own_services` belong.
    """

    async def on_user_loop(do: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        async def run() -> Any:
            return do(*arguments, **named)

        try:
            return await run_on(loop, run, _USER_LOOP_TIMEOUT_S)
        except TimeoutError:
            raise Unreachable("this node's event loop is blocked", hint="`fdn debug stacks`") from None

    async def register(payload: Any) -> Any:
        try:
            wanted = msgspec.convert(payload, Registration)
        except msgspec.ValidationError as error:
            raise BadRequest(f"fdn.node.register: {error}", hint="it takes a map with service and endpoint") from None
        if any(check.startswith("script:") for check in wanted.checks):
            # It would let any peer that reaches this channel run programs here.
            raise BadRequest(
                "script checks cannot be registered remotely", hint="register the service in the node's own program"
            )
        return await on_user_loop(registry._register_and_store, wanted)

    def by_name(do: Callable[[str], None]) -> SystemRequestHandler:
        async def answer(payload: Any) -> None:
            if not isinstance(payload, str):
                raise BadRequest("expected the name of a service")
            await on_user_loop(do, payload)

        return answer

    directory = RegistryDirectory()  # the control plane's own directory, updated incrementally at each request

    def services(payload: Any) -> list[dict[str, Any]]:
        view = control.view()
        directory.on_view(view)
        return [describe(instance, view.members[instance.node].state) for instance in directory.index.every()]

    def instances(payload: Any) -> list[dict[str, Any]]:
        if not isinstance(payload, dict) or not isinstance(name := payload.get("service"), str):
            raise BadRequest("expected the name of a service", hint="send a map with the key service")
        directory.on_view(control.view())
        found = {it.id: it for it in (*directory.index.serving(name), *directory.index.instances(name))}
        return [
            {"node": it.node_name, "id": it.node, **{field: getattr(it, field) for field in _CALLERS_FIELDS}}
            for it in found.values()
        ]

    return {
        "fdn.node.services": services,
        "fdn.node.instances": instances,
        "fdn.node.checks": lambda payload: on_user_loop(own_services.checker.describe),
        "fdn.node.register": register,
        "fdn.node.deregister": by_name(registry.deregister),
        "fdn.node.hold": by_name(registry.hold),
        "fdn.node.resume": by_name(registry.resume),
    }


def describe(instance: Instance, state: str) -> dict[str, Any]:
    """Return an instance as an entry of the reply to `fdn.node.services`. `state` is its node's state."""
    fields = {name: getattr(instance, name) for name in _VERBATIM_FIELDS}
    return {
        "node": instance.node_name,
        "id": instance.node,
        "clusters": () if instance.beyond is None else instance.beyond.clusters,
        "state": state,
        "capabilities": sorted(instance.capabilities),
        "client": instance.client,
        "client_name": instance.client_name,
        "node_tags": instance.node_tags,
        **fields,
    }


def instance_from(row: Mapping[str, Any]) -> Instance:
    """Rebuild an instance from the result of `describe`."""
    fields = {name: row[name] for name in _VERBATIM_FIELDS}
    renamed = {"node": row["id"], "node_name": row["node"], "capabilities": row["capabilities"]}
    # A node of 0.6.0 sends none of these.
    newer = {name: row[name] for name in ("client", "client_name", "node_tags") if name in row}
    return msgspec.convert(fields | renamed | newer, Instance)
