"""The `Port` through which the handles of `fdn.sync.Node` send their requests.

The handles run on the caller's thread. Each request makes one round trip to the node's event loop.
"""

import time
from typing import Any

from fdn.sync.blocking import Run
from fdn.system_requests.typed import Port
from fdn.values.durations import Duration

__all__ = ("BlockingPort",)


class BlockingPort(Port):
    """Passes requests to a node's port. Its coroutines never suspend."""

    def __init__(self, run: Run, port: Port) -> None:
        super().__init__()
        self._run, self._port = run, port
        self._may_note = False
        self.is_local = port.is_local

    async def send(self, name: str, payload: Any, timeout_s: float | None = None) -> Any:
        return self._run(lambda: self._port.send(name, payload, timeout_s))

    async def call(self, target: str, payload: Any, returns: Any, timeout_s: float | None = None) -> Any:
        return self._run(lambda: self._port.call(target, payload, returns, timeout_s))

    async def may_note(self, timeout: Duration | None = None) -> bool:
        # A confirmation is final, so later calls need no round trip.
        self._may_note = self._may_note or self._run(lambda: self._port.may_note(timeout))
        return self._may_note

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    def wall(self) -> float:
        return self._port.wall()

    def steady(self) -> float:
        return self._port.steady()

    @property
    def timeout_s(self) -> float:
        return self._port.timeout_s
