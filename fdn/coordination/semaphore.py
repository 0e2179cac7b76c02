"""Semaphores: so many at a time in the whole cluster."""

from fdn.consensus.claims import Enter, Kind, Resize
from fdn.coordination.claimable import Claimable
from fdn.coordination.claims import ClaimDesk
from fdn.durations import Duration

__all__ = ("Semaphore",)


class Semaphore(Claimable):
    """Permits to be held for a while, as for connections to a service that takes only so many.

    ```python
    async with node.semaphore("payment-api", 10):
        ...
    ```

    Turns come in the order of requests: who wants many permits gets them all or waits, and those behind him wait too.
    Permits of a node that died come back after `ttl`. As with a `Lock`, a holder who was stopped for that long does not
    know: then there are more than so many for a moment, and his token tells.

    Args:
        desk: This node's.
        name: Its name.
        permits: How many there are. All who use it must say the same, unless `resize` was called.
        take: How many are wanted at a time.
        ttl: See `Lock`.
        timeout: See `Lock`.
    """

    def __init__(
        self,
        desk: ClaimDesk,
        name: str,
        permits: int,
        *,
        take: int = 1,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> None:
        super().__init__(desk, Enter(Kind.SEMAPHORE, name, permits, take), ttl=ttl, timeout=timeout)

    async def resize(self, permits: int) -> None:
        """Say how many there are from now on, whatever those who use it say; 0 takes that back.

        Nobody loses what he holds: if there are fewer now, none is given out until enough came back.

        Raises:
            Conflict: Somebody waits for more than that.
            Error: As `acquire`.
        """
        await self._desk.do(Resize(self._wanted.name, permits))
