"""`fdn.sync.Node` inside a worker process. Its node does each verb, with the worker's trace, deadline and headers."""

import time
from collections.abc import Callable
from typing import Any, Final, NoReturn, cast

from fdn.errors import Error
from fdn.node import HANDLES
from fdn.port import Port
from fdn.sync.node import Node
from fdn.warnings.log import WarningLog
from fdn.workers.child import NodeProxy

__all__ = ("WorkerNode",)

_SENT: Final = ("call", "cast", "publish", "kv")
_KEPT: Final = ("name", "id", "metrics")


class _Member:
    """A member of the node, such as `kv.get`. A call runs it in the node's process."""

    def __init__(self, proxy: NodeProxy, path: str) -> None:
        self._proxy = proxy
        self._path = path

    def __getattr__(self, name: str) -> "_Member":
        if name.startswith("__"):
            raise AttributeError(name)
        return _Member(self._proxy, f"{self._path}.{name}")

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._proxy._act(self._path, *args, **kwargs)


class _WorkerPort(Port):
    """Passes the requests of handles to the node's port. Its coroutines never suspend."""

    def __init__(self, port: _Member, timeout_s: float) -> None:
        super().__init__(cast(WarningLog, port.warnings))
        self._port = port
        self._timeout_s = timeout_s

    async def send(self, name: str, payload: Any, timeout_s: float | None = None) -> Any:
        return self._port.send(name, payload, timeout_s)

    async def call(self, target: str, payload: Any, returns: Any, timeout_s: float | None = None) -> Any:
        return self._port.call(target, payload, returns, timeout_s)

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    def wall(self) -> float:
        return time.time()

    @property
    def timeout_s(self) -> float:
        return self._timeout_s


class WorkerNode(Node):
    """Has the verbs that send, `kv`, and the handles of the parts. A verb that holds something on the node raises."""

    def __init__(self, proxy: NodeProxy, timeout_s: float) -> None:
        self._proxy = proxy
        vars(self).update(config=proxy.config, _port=_WorkerPort(_Member(proxy, "_port"), timeout_s))

    def __repr__(self) -> str:
        return f"<blocking node {self._proxy.name} in a worker process>"

    def __getattr__(self, name: str) -> Any:
        if name in ("_node", "_gate", "_pid", "_thread"):  # each other verb begins with one of these
            _refuse()
        raise AttributeError(name)

    def _forward(self, name: str, verb: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        if name in HANDLES:
            return super()._forward(name, verb, *arguments, **options)
        if name in _KEPT:
            return getattr(self._proxy, name)
        if name not in _SENT:
            _refuse()
        member = _Member(self._proxy, name)
        return member if name == "kv" else member(*arguments, **options)


def _refuse() -> NoReturn:
    raise Error(
        "this verb of fdn.sync.Node is not available in a worker process",
        hint="use call, cast, publish, submit, tasks, actor, kv, config or metrics, or connect an fdn.sync.Client",
    )
