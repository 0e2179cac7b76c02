"""The request `fdn.node.clients`: the ids of the clients that serve a name at this node. `call_all` sends it."""

import asyncio
from typing import TYPE_CHECKING, Any

from fdn.assembly.lazy import Lazy
from fdn.errors import BadRequest
from fdn.messages.preferred_client import CLIENTS_REQUEST
from fdn.runtime.loops.loop_call import run_there

if TYPE_CHECKING:
    from fdn.assembly.client_gateways import ClientGateways

__all__ = ("client_list_handlers",)


def client_list_handlers(gateways: "Lazy[ClientGateways]", loop: asyncio.AbstractEventLoop) -> dict[str, Any]:
    """Return the request's handler by name, for the control plane. `loop` is the loop of the data plane."""

    async def clients_of(name: str) -> list[str]:
        return [] if gateways.built is None else gateways.built.services.clients_of(name)

    async def reply(request: Any) -> list[str]:
        if not isinstance(request, dict) or not isinstance(name := request.get("service"), str):
            raise BadRequest("expected the name of a service", hint="send a map with the key service")
        return await run_there(loop, clients_of(name))

    return {CLIENTS_REQUEST: reply}
