"""Queues that outlive whoever fills and empties them."""

from fdn.consensus.claims import Enter, Kind, Push
from fdn.coordination.claimable import Claimable
from fdn.coordination.claims import Desk
from fdn.durations import Duration, to_seconds
from fdn.errors import BadRequest

__all__ = ("Queue",)


class Queue(Claimable):
    """Items in order, each handed to one taker at a time until somebody is done with it.

    ```python
    queue = node.queue("invoices")
    await queue.put(b"4711")
    async with queue as item:        # waits for one
        await send(item.value)       # an exception puts it back to where it was
    ```

    An item is on a majority's disks when `put` returns, and stays there until its taker is done. If he dies, it is
    handed out again after `ttl`: so work may be done twice (`item.attempt` tells), and never not at all. Every item
    goes through consensus: this is for jobs, not for streams of events.

    Args:
        desk: This node's.
        name: Its name.
        ttl: See `Lock`.
        timeout: Seconds to wait for an item; None takes `calls.timeout_s`.
    """

    def __init__(self, desk: Desk, name: str, *, ttl: Duration | None = None, timeout: Duration | None = None) -> None:
        super().__init__(desk, Enter(Kind.QUEUE, name), ttl=ttl, timeout=timeout)

    async def put(self, value: bytes | str, *, timeout: Duration | None = None) -> int:
        """Add an item at the end; returns its number, which rises.

        Raises:
            BadRequest: It is too large, or there is no room left.
            Error: As `acquire`.
        """
        if not isinstance(value, bytes | str):
            raise BadRequest(f"an item of type {type(value).__name__}", hint="expected bytes, or a string")
        said = value.encode() if isinstance(value, str) else value
        number: int = await self._desk.do(Push(self._wanted.name, said), to_seconds("timeout", timeout))
        return number

    async def size(self) -> int:
        """How many items nobody has taken.

        Raises:
            Error: As `acquire`.
        """
        line = await self.look()
        return 0 if line is None else line.items
