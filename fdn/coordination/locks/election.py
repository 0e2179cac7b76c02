"""Leader elections: one candidate leads, and any node can look it up."""

from collections.abc import AsyncGenerator, AsyncIterator

import msgspec

from fdn.coordination.locks.claimable import Claimable
from fdn.coordination.requests.messages import LineShown
from fdn.scopes.context import DEADLINE_S_MAX
from fdn.system_requests.watch_iterator import WatchIterator

__all__ = ("Election", "Leader")


class Leader(msgspec.Struct, frozen=True):
    """The leader of an election.

    Attributes:
        node: The name of the leader's node, or a client's host and process id.
        value: The value that the leader publishes.
        token: The fencing token. It exceeds the token of every earlier holder that this holder excludes.
    """

    node: str
    value: bytes
    token: int

    @property
    def node_name(self) -> str:
        """The name of the leader's node. Alias of `node`."""
        return self.node


class Election(Claimable):
    """A leader election in which the leader publishes a value.

    ```python
    async with node.election("scheduler", value="tcp://127.0.0.1:8000") as leadership:
        async for state in leadership.states():  # safe, jeopardy, expired: another candidate may then lead
            ...
    async for leader in node.election("scheduler").observe():
        ...
    ```

    Candidates lead in request order. Leave the block to resign, and call `leadership.proclaim` to change the value.
    Leadership has the guarantees of `fdn.Lock`. A paused leader can miss its replacement, so write with
    `guard=leadership`.
    """

    _KIND = "election"
    _TIMEOUT_S = DEADLINE_S_MAX

    async def leader(self) -> Leader | None:
        """Return the current leader from a linearizable read, or None."""
        return _leader_of(await self.look())

    def observe(self) -> AsyncIterator[Leader | None]:
        """Yield the current leader or None, and each change. A short leadership may be skipped."""
        reported: Leader | object | None = self

        async def leaders() -> AsyncGenerator[Leader | None]:
            nonlocal reported
            async for queue in self._claim_service.watch(self._spec):
                leader = _leader_of(queue)
                if leader != reported:
                    reported = leader
                    yield leader

        return WatchIterator(leaders, self._claim_service.port.is_closed)


def _leader_of(queue: LineShown | None) -> Leader | None:
    if queue is None or not queue.holders or queue.holders[0].token < 0:
        return None
    claim = queue.holders[0]
    return Leader(queue.owners.get(claim.session, ""), claim.value, claim.token)
