"""The system requests that read and administer the registry, on the coordination channel.

The list of instances is answered even while user code is stuck. The state of this node's own services needs a running
user loop.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, Unreachable
from fdn.registry.directory import RegistryDirectory
from fdn.registry.instance import Instance
from fdn.registry.own_services import OwnServices
from fdn.registry.service import Registry
from fdn.runtime.control.control_plane import ControlPlane
from fdn.runtime.control.control_requests import Answer
from fdn.runtime.loops.loop_call import run_on

__all__ = ("describe", "instance_from", "registry_answers")

_PATIENCE_S: Final = 1.0  # for the user's loop
_SAID_AS_IT_IS: Final = (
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


class _Registration(msgspec.Struct, forbid_unknown_fields=True):
    """What `fdn.node.register` takes; see `Registry.register`."""

    service: str
    endpoint: str
    version: str = ""
    capabilities: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    weight: int = 1
    checks: tuple[str, ...] = ()


def registry_answers(
    control: ControlPlane, registry: Registry, own_services: OwnServices, loop: asyncio.AbstractEventLoop
) -> dict[str, Answer]:
    """The system requests of the registry, by name.

    Args:
        control: Whose loop they run on.
        registry: This node's.
        own_services: What stands behind it.
        loop: The user's, which both belong to.
    """

    async def there(do: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        async def run() -> Any:
            return do(*arguments, **named)

        try:
            return await run_on(loop, run, _PATIENCE_S)
        except TimeoutError:
            raise Unreachable("this node's event loop is blocked", hint="`fdn debug stacks`") from None

    async def register(payload: Any) -> None:
        try:
            wanted = msgspec.convert(payload, _Registration)
        except msgspec.ValidationError as error:
            raise BadRequest(f"fdn.node.register: {error}", hint="it takes a map with service and endpoint") from None
        if any(check.startswith("script:") for check in wanted.checks):
            # It would let any peer that reaches this channel run programs here.
            raise BadRequest(
                "script checks cannot be registered remotely", hint="register the service in the node's own program"
            )
        await there(registry.register, **msgspec.structs.asdict(wanted))

    def by_name(do: Callable[[str], None]) -> Answer:
        async def answer(payload: Any) -> None:
            if not isinstance(payload, str):
                raise BadRequest("expected the name of a service")
            await there(do, payload)

        return answer

    directory = RegistryDirectory()  # this plane's own; only what has changed since the last question is looked at

    def services(payload: Any) -> list[dict[str, Any]]:
        view = control.view()
        directory.on_view(view)
        return [describe(instance, view.members[instance.node].state) for instance in directory.index.every()]

    return {
        "fdn.node.services": services,
        "fdn.node.checks": lambda payload: there(own_services.checking.describe),
        "fdn.node.register": register,
        "fdn.node.deregister": by_name(registry.deregister),
        "fdn.node.hold": by_name(registry.hold),
        "fdn.node.resume": by_name(registry.resume),
    }


def describe(instance: Instance, state: str) -> dict[str, Any]:
    """One instance as `fdn.node.services` tells it; `state` is its node's."""
    fields = {name: getattr(instance, name) for name in _SAID_AS_IT_IS}
    return {
        "node": instance.node_name,
        "id": instance.node,
        "clusters": () if instance.beyond is None else instance.beyond.clusters,
        "state": state,
        "capabilities": sorted(instance.capabilities),
        **fields,
    }


def instance_from(row: Mapping[str, Any]) -> Instance:
    """What `describe` was given, from what came of it; older nodes tell less."""
    fields = {name: row[name] for name in _SAID_AS_IT_IS if name in row}
    said = {"node": row.get("id", row["node"]), "node_name": row["node"], "capabilities": row["capabilities"]}
    return msgspec.convert(fields | said, Instance)
