"""The `Port` of a node's handles, which passes their system requests to the node's own parts.

A *handle* is an API object that users hold, such as `node.kv`. It does all its I/O through a `Port`, so the same handle
also works on a client. A *part* is one lazily loaded feature of a node. A *typed* request has a class, and belongs to
one part.
"""

import asyncio
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import DeadlineExceeded
from fdn.parts import typed_request
from fdn.system_requests.typed import Port, plain
from fdn.values.durations import Duration

if TYPE_CHECKING:
    from fdn.assembly.builder import Assembly

__all__ = ("NodePort",)

_GRACE_S: Final = 1.0  # added to the timeout, so that the part's own, more specific error arrives first


class NodePort(Port):
    """Handles requests in this process. Use it only on the user's loop.

    A request and its reply are checked as if they had crossed the network.
    """

    blocks = False
    is_local = True

    def __init__(self, node: "Assembly") -> None:
        super().__init__()
        self._node = node

    async def send(self, name: str, payload: Any, timeout_s: float | None = None) -> Any:
        self._node._check_running()
        limit = asyncio.timeout(None if timeout_s is None else timeout_s + _GRACE_S)
        try:
            async with limit:
                return await self._handle_request(name, payload, self.node_timeout_s(timeout_s))
        except TimeoutError:
            if limit.expired():
                raise DeadlineExceeded(f"{name} got no answer within {timeout_s:g} s", hint="allow more time") from None
            raise

    async def call(self, target: str, payload: Any, returns: Any, timeout_s: float | None = None) -> Any:
        node: Any = self._node  # a `Node`, which cannot be imported from this layer
        return await node.call(target, payload, returns=returns, timeout=timeout_s)

    async def may_note(self, timeout: Duration | None = None) -> bool:
        identity = self._node._identity
        return identity is not None and identity.may_note()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def wall(self) -> float:
        return self._node._wall()

    def steady(self) -> float:
        return self._node._loop.time()

    async def cluster_time(self) -> float:
        return self.wall()

    @property
    def timeout_s(self) -> float:
        return self._node.settings.calls.timeout_s

    async def _handle_request(self, name: str, payload: Any, timeout_s: float) -> Any:
        """Pass a typed request to its part, after the permission check. The control plane handles untyped requests."""
        node = self._node
        if (found := typed_request(name)) is None:
            return await node._host.run(node._control.requests.handle_locally(name, payload))
        part, request_class = found
        is_checked = not request_class.TRUSTS_OWN_NODE
        if is_checked and node._access and (denied := node._access.permissions.request_denial(node.id, name, payload)):
            raise denied
        return plain(await node._parts.respond(part.name, request_class.from_payload(payload), timeout_s))
