"""Elections: one leader, whom all can ask for."""

from collections.abc import AsyncIterator

import msgspec

from fdn.consensus.claims import Enter, Kind
from fdn.context import DEADLINE_S_MAX
from fdn.coordination.claimable import Claimable
from fdn.coordination.claims import ClaimDesk
from fdn.coordination.messages import LineShown
from fdn.durations import Duration

__all__ = ("Election", "Leader")


class Leader(msgspec.Struct, frozen=True):
    """Who leads.

    Attributes:
        node: The name of the node.
        value: What it proclaims.
        token: Larger than that of every leader before.
    """

    node: str
    value: bytes
    token: int

    @property
    def node_name(self) -> str:
        """The name of the leader's node. Alias of `node`."""
        return self.node


class Election(Claimable):
    """One leader at a time, with a word for the others.

    ```python
    async with node.election("scheduler", value="tcp://10.0.0.7:8000") as leadership:
        async for state in leadership.states():  # safe, jeopardy, expired: then somebody else may lead
            ...
    async for leader in node.election("scheduler").observe():
        ...
    ```

    Candidates wait for as long as it takes, and lead in the order in which they came. To resign is to leave the block;
    `leadership.proclaim` changes the word. What holds of a `Lock` holds here: the old leader is told to step down
    before the next one is elected, and if he was stopped just then only his token tells; so use `guard=leadership`.

    Args:
        desk: This node's.
        name: Its name.
        value: What others read of this candidate once he leads.
        ttl: See `Lock`.
        timeout: Seconds that `async with` waits; None: as long as it takes.
    """

    def __init__(
        self,
        desk: ClaimDesk,
        name: str,
        *,
        value: bytes | str = b"",
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> None:
        said = value.encode() if isinstance(value, str) else value
        wait = DEADLINE_S_MAX if timeout is None else timeout
        super().__init__(desk, Enter(Kind.ELECTION, name, value=said), ttl=ttl, timeout=wait)

    async def leader(self) -> Leader | None:
        """Who leads now, as far as a majority knows; None if nobody does.

        Raises:
            Error: As `acquire`.
        """
        return _leader_of(await self.look())

    async def observe(self) -> AsyncIterator[Leader | None]:
        """Who leads, and then each change of that. A leader who led for a moment only may be left out."""
        told: Leader | object | None = self
        async for line in self._desk.watch(Kind.ELECTION, self._wanted.name):
            leader = _leader_of(line)
            if leader != told:
                told = leader
                yield leader


def _leader_of(line: LineShown | None) -> Leader | None:
    if line is None or not line.holders or line.holders[0].token < 0:
        return None
    claim = line.holders[0]
    return Leader(line.owners.get(claim.session, ""), claim.value, claim.token)
