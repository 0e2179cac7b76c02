"""What the cluster agrees on, and what it keeps without agreeing, for both clients."""

import functools
import os
import time
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from fdn.client.driver import Driver
from fdn.durations import TTL_S_MAX, Duration, to_seconds

if TYPE_CHECKING:
    from fdn.client.claims import ClaimSteps
    from fdn.client.kv import ClientKv
    from fdn.client.verbs import Steps

__all__ = ("AgreeingDriver",)

_Claim = TypeVar("_Claim")


class AgreeingDriver(Driver, Generic[_Claim]):
    """A `Driver` with the verbs of agreement. What `fdn.Client` awaits blocks with `fdn.sync.Client`."""

    if TYPE_CHECKING:
        _do: Callable[[Steps[Any]], Any]

        def call(
            self, target: str, payload: Any = None, *, timeout: Duration | None = None, channel: str = "data"
        ) -> Any:
            """The clients' own."""

    def _held(self, steps: "ClaimSteps", timeout: Duration | None) -> _Claim:
        """What is held, in the client's way."""
        raise NotImplementedError

    def _in_our_way(self, thing: Any) -> Any:
        """An object whose methods are awaited, or one that blocks."""
        return thing

    @functools.cached_property
    def kv(self) -> "ClientKv":
        """The cluster's key-value store: `client.kv.put("color", "red")`."""
        from fdn.client.kv import ClientKv

        return ClientKv(self._do, self._verbs, time.monotonic)

    def lock(self, name: str, *, ttl: Duration = 15.0, timeout: Duration | None = None, shared: bool = False) -> _Claim:
        """A lock of the whole cluster: `with client.lock("nightly-job") as lock`, or `async with`.

        What it protects should look at `lock.token`: see `fdn.coordination.lock.Lock` for what is guaranteed.

        Args:
            name: Its name.
            ttl: Seconds that this client may be silent before it loses the lock.
            timeout: Seconds to wait for it; None takes the client's.
            shared: Hold it together with others who share it.
        """
        return self.claim("lock", name, ttl=ttl, timeout=timeout, shared=shared)

    def claim(
        self, kind: str, name: str, *, ttl: Duration = 15.0, timeout: Duration | None = None, **fields: Any
    ) -> _Claim:
        """The same for a `semaphore`, an `election`, a `barrier` or a `queue`.

        Args:
            kind: One of these.
            name: Its name.
            ttl: As in `lock`.
            timeout: As in `lock`.
            **fields: What `fdn.line.enter` takes: see docs/spec/0001-wire.md. A queue also takes `tries`, as
                `fdn.Node.queue` does.
        """
        from fdn.client.claims import ClaimSteps

        ttl = to_seconds("ttl", ttl, longest=TTL_S_MAX, required=True)
        owner = f"{os.uname().nodename} pid {self._pid}"
        return self._held(ClaimSteps(self._verbs, _since_boot, owner, kind, name, ttl, fields), timeout)

    def quorum(self, name: str, replicas: Collection[str], *, r: int = 0, w: int = 0, sloppy: bool = False) -> Any:
        """Registers on members that you choose, without a leader. See `fdn.coordination.quorum.QuorumRegisters`."""
        from fdn.coordination.quorum import QuorumRegisters

        return self._in_our_way(QuorumRegisters(self._ask_node, name, replicas, r=r, w=w, sloppy=sloppy))

    @functools.cached_property
    def eventual(self) -> Any:
        """Counters, sets and maps of the node that this client talks to. See `fdn.coordination.eventual.Eventual`."""
        from fdn.coordination.eventual import Eventual

        return self._in_our_way(Eventual(self._ask_node))

    async def _ask_node(self, request: str, payload: dict[str, Any], timeout: float | None) -> Any:
        # The node gives up a moment earlier: its error says who is missing.
        payload["timeout_s"] = 0.9 * (self.timeout if timeout is None else timeout)
        answer = self.call(request, payload, timeout=timeout, channel="coordination")
        return await answer if hasattr(answer, "__await__") else answer


def _since_boot() -> float:
    """Seconds of a clock that goes on while the machine sleeps, where there is one."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
