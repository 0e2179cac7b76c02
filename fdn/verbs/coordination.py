"""The coordination methods of a node: `kv`, `lock` and `once`.

`fdn.client.shared_methods` holds those shared with clients.
"""

import functools
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from fdn.assembly.builder import Assembly
from fdn.client.shared_methods import SharedCoordinationMethods
from fdn.values.durations import Duration

if TYPE_CHECKING:
    from fdn.coordination.key_value.kv import Kv
    from fdn.coordination.locks.lock import Lock
    from fdn.coordination.locks.node_claims import NodeClaimService
    from fdn.coordination.requests.loop_bridge import ConsensusBridge
    from fdn.verbs.port import NodePort

__all__ = ("NodeCoordinationMethods",)


class NodeCoordinationMethods(SharedCoordinationMethods, Assembly):
    """The methods of a node that use consensus. Their modules are imported at the first use."""

    __slots__ = ()
    _port: "NodePort"  # provided by `NodeMembershipMethods`

    @functools.cached_property
    def kv(self) -> "Kv":
        """The cluster's linearizable key-value store."""
        from fdn.coordination.key_value.kv import Kv

        return Kv(self._port, self._bridge, self._check_running)

    def lock(
        self,
        name: str,
        *,
        ttl: Duration | None = None,
        delay: Duration = 0.0,
        timeout: Duration | None = None,
        shared: bool = False,
    ) -> "Lock":
        """Return a cluster-wide lock for `async with`. `fdn.Lock` describes the guarantees.

        Args:
            name: The cluster-wide name.
            ttl: The length of the lease. A holder loses its claim after this much silence. None uses
                `consensus.session_ttl_s`, or 15 s on a client.
            delay: The lock delay: the time for which the lock stays unavailable after its lease expires.
            timeout: The longest wait. None uses `calls.timeout_s`.
            shared: Take a read lock, which other readers may hold too.
        """
        from fdn.coordination.locks.lock import Lock

        return Lock(self._claim_service, name, ttl=ttl, delay=delay, timeout=timeout, shared=shared)

    async def once(
        self,
        name: str,
        work: Callable[[], Awaitable[bytes | str | None]],
        *,
        ttl: Duration | None = None,
        timeout: Duration = 60.0,
    ) -> bytes:
        """Run `work` once in the cluster, under a lock, and return its result to every caller.

        The key `fdn.once/NAME` stores the result, and None as `b""`. If `work` raises or its node dies, the next
        caller runs it again.

        Raises:
            DeadlineExceeded: Another caller's run did not finish within `timeout`.
            Conflict: The lock was lost, so another caller may be running `work`.
        """
        from fdn.coordination.locks.run_once import once

        return await once(self.kv, self.lock(f"fdn.once/{name}", ttl=ttl, timeout=timeout), name, work)

    @property
    def _store(self) -> "Kv":
        return self.kv

    async def _send_to_node(self, request: str, payload: dict[str, Any], timeout: float | None) -> Any:
        """Check this node's own permission for a system request, and handle the request on its control plane."""
        self._check_running()
        if self._access is not None and (denied := self._access.permissions.request_denial(self.id, request, payload)):
            raise denied
        payload["timeout_s"] = self.settings.calls.timeout_s if timeout is None else timeout
        return await self._host.run(self._control.requests.handle_locally(request, payload))

    @functools.cached_property
    def _bridge(self) -> "ConsensusBridge":
        """The bridge from the user's loop to consensus, which runs on the control plane's loop."""
        from fdn.coordination.requests.loop_bridge import ConsensusBridge

        if self._state != "starting":  # a service's `__init__` may create locks and counters; each use checks again
            self._check_running()
        return ConsensusBridge(self._host, self._consensus, self._loop, self._data.links)

    @functools.cached_property
    def _claim_service(self) -> "NodeClaimService":
        """The service that acquires and renews the claims of locks, semaphores, elections, barriers and queues."""
        from fdn.coordination.locks.node_claims import NodeClaimService

        consensus_settings = self.settings.consensus
        return NodeClaimService(
            self._port,
            self._bridge,
            self._check_running,
            consensus_settings.session_ttl_s,
            consensus_settings.hold_warn_s,
        )
