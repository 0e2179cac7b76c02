"""Barriers: nobody goes on before all are there."""

import contextlib

from fdn.consensus.claims import Enter, Kind
from fdn.coordination.claimable import Claimable
from fdn.coordination.claims import ClaimDesk, Hold
from fdn.durations import Duration
from fdn.errors import Error

__all__ = ("Barrier",)


class Barrier(Claimable):
    """A place where so many meet, again and again.

    ```python
    barrier = node.barrier("phase", 3, party="worker-1")
    await barrier.wait()              # until three are there
    async with barrier as meeting:    # the same, and nobody leaves the block before all are done
        ...
    ```

    Each meeting has a number (`token`), larger than the one before, and nobody is in two: who comes again waits until
    all have left the last one. Who dies while he waits is not counted any more, and the others go on waiting for a
    third; who dies inside counts as having left. Both take up to `ttl` to be noticed.

    Args:
        desk: This node's.
        name: Its name.
        parties: How many meet. All must say the same.
        party: Who comes. Who comes again under the same name, as after a crash, takes his old place: he is not counted
            twice, and is inside if the others are. Empty: each comer counts.
        ttl: See `Lock`.
        timeout: Seconds to wait; None takes `calls.timeout_s`.
    """

    def __init__(
        self,
        desk: ClaimDesk,
        name: str,
        parties: int,
        *,
        party: str = "",
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> None:
        super().__init__(desk, Enter(Kind.BARRIER, name, parties, party=party), ttl=ttl, timeout=timeout)

    async def wait(self, *, timeout: Duration | None = None) -> int:
        """Return when all are there, with the number of the meeting.

        Raises:
            DeadlineExceeded: They were not in time. This one is not counted any more.
            Error: As `acquire`.
        """
        hold = await self.acquire(timeout=timeout)
        with contextlib.suppress(Error):  # it is given back later; the others have gone on, so this one does
            await hold.release()
        return hold.token

    async def end(self, hold: Hold, error: BaseException | None = None) -> None:
        """The same, and return when all have left; who failed does not wait.

        Raises:
            DeadlineExceeded: Others were still there when the time was over.
            Error: As `acquire`.
        """
        await super().end(hold, error)
        if error is None:
            await self._desk.wait_left(Kind.BARRIER, self._wanted.name, hold.token, timeout=self._timeout)
