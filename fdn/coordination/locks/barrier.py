"""Barriers: a barrier blocks its participants until all of them have arrived."""

import contextlib

from fdn.coordination.locks.claimable import Claimable
from fdn.coordination.locks.claims import Hold
from fdn.errors import Error
from fdn.values.durations import Duration

__all__ = ("Barrier",)


class Barrier(Claimable):
    """A reusable barrier that blocks until `parties` participants have arrived.

    ```python
    barrier = node.barrier("phase", 3, party="worker-1")
    await barrier.wait()              # until three are there
    async with barrier as meeting:    # also waits for all participants at the end of the block
        ...
    ```

    Each round has an increasing number, its `token`. A returning participant waits until the previous round is empty. A
    waiting participant does not count while it is disconnected or dead, and keeps its place for `ttl`. A participant
    that dies inside counts as having left after `ttl`.
    """

    _KIND = "barrier"

    async def wait(self, *, timeout: Duration | None = None) -> int:
        """Wait until all participants have arrived, and return the number of the round.

        Args:
            timeout: The longest wait. None uses the barrier's timeout, which is the node's or client's by default.

        Raises:
            DeadlineExceeded: Participants were missing after `timeout`. The caller stops counting as arrived.
        """
        hold = await self.acquire(timeout=timeout)
        # After an error, the claim is released later. The other participants have gone on, so this one does too.
        with contextlib.suppress(Error):
            await hold.release()
        return hold.token

    async def end(self, hold: Hold, error: BaseException | None = None) -> None:
        """Leave the barrier. Without `error`, wait until all participants have left.

        Raises:
            DeadlineExceeded: Participants were still inside after the barrier's timeout.
        """
        await super().end(hold, error)
        if error is None:
            await self._claim_service.wait_left(self._spec, hold.token, self._timeout)
