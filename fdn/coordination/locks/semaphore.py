"""Cluster-wide counting semaphores."""

from fdn.consensus.claims import ResizeSemaphore
from fdn.coordination.locks.claimable import Claimable

__all__ = ("Semaphore",)


class Semaphore(Claimable):
    """A cluster-wide counting semaphore.

    ```python
    async with node.semaphore("payment-api", 10):
        ...
    ```

    Waiters get permits in request order. A request for several permits gets all at once, and blocks later requests
    meanwhile. A dead node's permits return after `ttl`. A holder that pauses beyond `ttl` can briefly exceed the limit;
    its fencing token reveals this.
    """

    _KIND = "semaphore"

    def _holds_max(self) -> float:
        return max(1, self._spec.size // max(1, self._spec.permits))

    async def resize(self, permits: int) -> None:
        """Set the number of permits, overriding every user's `permits`. Pass 0 to remove the override.

        Holders keep their permits. After a reduction, waiters block until enough permits return.

        Raises:
            Conflict: A waiter needs more than `permits`.
        """
        await self._claim_service.execute(ResizeSemaphore(self._spec.name, permits))
