"""`fdn.sync.Node` inside a worker process: a proxy that forwards each method to the node in the parent.

Each forwarded call carries the worker's trace, deadline and headers.
"""

import operator
import time
from collections.abc import Callable
from typing import Any, Final, NoReturn

from fdn.errors import Error
from fdn.node import HANDLES
from fdn.sync.node import Node
from fdn.sync.port import BlockingPort
from fdn.values.monotonic_clock import monotonic
from fdn.workers.child import NodeProxy

__all__ = ("WorkerNode",)

_FORWARDED: Final = ("call", "call_all", "cast", "publish", "kv")
_PROXY_ATTRIBUTES: Final = ("name", "id", "metrics")


class _RemoteAttribute:
    """A proxy for an attribute path of the node, such as `kv.get`. Calling it runs that method in the parent."""

    def __init__(self, proxy: NodeProxy, path: str) -> None:
        self._proxy = proxy
        self._path = path

    def __getattr__(self, name: str) -> "_RemoteAttribute":
        if name.startswith("__"):
            raise AttributeError(name)
        return _RemoteAttribute(self._proxy, f"{self._path}.{name}")

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._proxy._act(self._path, *args, **kwargs)


class WorkerNode(Node):
    """A blocking node that supports `call`, `call_all`, `cast`, `publish`, `kv` and the handles of the parts.

    A method that would hold a resource on the node, such as `subscribe`, raises an error.
    """

    def __init__(self, proxy: NodeProxy, timeout_s: float) -> None:
        self._proxy = proxy
        port: Any = _RemoteAttribute(proxy, "_port")  # its requests already block, so `operator.call` can run them

        async def may_note(timeout: object = None) -> Any:
            return proxy._act("_port.may_note")

        vars(port).update(may_note=may_note)
        # these need no round trip to the parent
        vars(port).update(wall=time.time, steady=monotonic, timeout_s=timeout_s)
        vars(self).update(config=proxy.config, _port=BlockingPort(operator.call, port))

    def __repr__(self) -> str:
        return f"<blocking node {self._proxy.name} in a worker process>"

    def __getattr__(self, name: str) -> Any:
        if name in (
            "_node",
            "_calls",
            "_deferred",
            "_pid",
            "_thread",
        ):  # every unsupported method begins by reading one of these
            _refuse()
        raise AttributeError(name)

    def _forward(self, name: str, method: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        if name in HANDLES:
            return super()._forward(name, method, *arguments, **options)
        if name in _PROXY_ATTRIBUTES:
            return getattr(self._proxy, name)
        if name not in _FORWARDED:
            _refuse()
        member = _RemoteAttribute(self._proxy, name)
        return member if name == "kv" else member(*arguments, **options)


def _refuse() -> NoReturn:
    raise Error(
        "this verb of fdn.sync.Node is not available in a worker process",
        hint="use call, cast, publish, submit, tasks, actor, kv, config or metrics, or connect an fdn.sync.Client",
    )
