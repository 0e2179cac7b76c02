"""A node's recovery after its file `copies.sqlite` has lost writes, or may have.

The node writes its CRDTs under a new writer id, so that a counter's new entry cannot replace the lost one. Its
registers count for no quorum read until it has fetched them from all other replicas. It learns the replicas of a name
from the next read.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

from fdn.consensus.storage import Copy
from fdn.consensus.storage.rollback_mark import Trust
from fdn.coordination.leaderless.crdt_driver import PersistWrite
from fdn.errors import Error, Unreachable
from fdn.scopes.background import cancel_all, start_task
from fdn.values.entropy import random_bytes

__all__ = ("SPACE", "ReplicaRollback")

# A namespace on the disk. The empty key holds the last rollback; each other key is a name that has caught up.
SPACE: Final = "rollback"
_CATCH_UP_WAIT_S: Final = 0.5  # less than a reader waits for one replica
_RETRY_S: Final = 1.0
_COPIED_WAIT_S: Final = 15.0  # the longest wait for the other replicas, before a copied file counts as current


class ReplicaRollback:
    """The recovery from the last rollback of one node's file. It belongs to the control plane's loop.

    Args:
        stored: The values of `SPACE`.
        persist: Persists a write.
        fetch: Takes a name and a replica, and stores all registers of that name which the replica holds.

    Attributes:
        waiting: Why each name of registers has not caught up.
    """

    def __init__(
        self, stored: Iterable[Copy], persist: PersistWrite, fetch: Callable[[str, str], Awaitable[None]]
    ) -> None:
        self._persist = persist
        self._fetch = fetch
        self._loop = asyncio.get_running_loop()
        by_key = {copy.key: copy for copy in stored}
        # The last rollback. Its version is (a rising number, the worst `Trust` so far), and its value the writer
        # suffix.
        self._last = by_key.pop(b"", Copy(SPACE, b"", (0, Trust.CURRENT), b""))
        self._current = {key.decode() for key, copy in by_key.items() if copy.version == self._last.version}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._grace_ends_at = self._loop.time() + _COPIED_WAIT_S
        self.waiting: dict[str, str] = {}

    @property
    def writer(self) -> str:
        """A suffix for this node's id as a writer; empty without a rollback."""
        return (self._last.value or b"").decode()

    def begin(self, trust: Trust, wall_ms: int) -> None:
        """Record a new rollback. This must be the file's first write."""
        number, earlier = self._last.version
        version = (max(wall_ms, number + 1), int(max(trust, earlier)))
        self._last, self._current = Copy(SPACE, b"", version, f"~{random_bytes(4).hex()}".encode()), set()
        self._persist(self._last)

    async def wait_until_current(self, name: str, others: Sequence[str]) -> None:
        """Return if the registers of a name may be read here. Otherwise start their catch-up, and wait briefly.

        Raises:
            Unreachable: The catch-up is unfinished, as when one of the other replicas does not reply.
        """
        if not self.writer or name in self._current:
            return
        if name not in self._tasks:
            self._tasks[name] = start_task(self._catch_up(name, others), self._loop)
        await asyncio.wait([self._tasks[name]], timeout=_CATCH_UP_WAIT_S)
        if name not in self._current:
            why = self.waiting.get(name, f"it fetches the registers {name!r}")
            hint = "start that replica; if it is gone for good, start an empty node under its name"
            raise Unreachable(f"this replica has gone back in time, and {why}", hint=hint)

    async def close(self) -> None:
        """Stop catching up."""
        await cancel_all(*self._tasks.values())

    async def _catch_up(self, name: str, others: Sequence[str]) -> None:
        missing = dict.fromkeys(others, "")
        while True:
            for other in list(missing):
                try:
                    await self._fetch(name, other)
                    del missing[other]
                except Error as error:
                    missing[other] = f"{other} ({error.message})"
            # A certain loss waits for every replica. A file that was only copied waits until the grace period ends.
            is_sure = self._last.version[1] == Trust.ROLLED_BACK
            if not missing or (not is_sure and self._loop.time() >= self._grace_ends_at):
                break
            self.waiting[name] = f"registers {name!r} wait for {', '.join(missing.values())}"
            await asyncio.sleep(_RETRY_S)
        self.waiting.pop(name, None)
        self._current.add(name)
        self._persist(Copy(SPACE, name.encode(), self._last.version, b""))
        del self._tasks[name]
