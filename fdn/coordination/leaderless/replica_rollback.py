"""A node's recovery after its file `copies.sqlite` has lost writes, or may have, or after the node has started empty.

After a loss, the node writes its CRDTs under a new writer id, so that a counter's new entry cannot replace the lost
one. Its registers count for no quorum read until it has fetched them from all other replicas. It learns the replicas of
a name from the next read.

A node that starts empty fetches likewise. It waits for a silent replica only if another replica knows a predecessor
with its name, because a new replica has acknowledged nothing. `ReplicaHolders` keeps that knowledge.
"""

import asyncio
import contextlib
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from fdn.consensus.storage.rollback_mark import Trust
from fdn.consensus.storage.versioned_values import Copy
from fdn.coordination.leaderless.crdt_driver import PersistWrite
from fdn.coordination.leaderless.registers import Registers
from fdn.coordination.leaderless.replica_holders import SPACE, ReplicaHolders
from fdn.errors import Error, Unreachable
from fdn.runtime.membership.identity import NodeIdentity
from fdn.scopes.background import cancel_all, start_task
from fdn.values.backoff import Backoff
from fdn.values.entropy import random_bytes

__all__ = ("ReplicaRollback",)

# In `SPACE`, the empty key holds the last rollback or empty start. Each other key is a name that has caught up.
_NO_LOSS: Final = Copy(SPACE, b"", (0, Trust.CURRENT), b"")
_CATCH_UP_WAIT_S: Final = 0.5  # less than a reader waits for one replica
_RETRY_S: Final = 1.0
_SILENT_BACKOFF: Final = Backoff(_RETRY_S, 30.0)
_CATCH_UPS_MAX: Final = 4096  # above this number of names, a new replica asks a silent replica only once
_CURRENT_MAX: Final = 1_000_000  # the names that are remembered as caught up
_COPIED_WAIT_S: Final = 15.0  # the longest wait for the other replicas, before a copied file counts as current


class ReplicaRollback:
    """The recovery from the last rollback of one node's file. It belongs to the control plane's loop.

    Args:
        stored: The values of `SPACE`, without those of `holders`.
        persist: Persists a write.
        registers: Fetches from the other replicas.

    Attributes:
        waiting: Why each name of registers has not caught up.
    """

    def __init__(
        self,
        stored: Iterable[Copy],
        persist: PersistWrite,
        registers: Registers,
        holders: ReplicaHolders,
        identity: NodeIdentity,
    ) -> None:
        self._persist = persist
        self._registers = registers
        self._holders = holders
        self._identity = identity
        self._loop = asyncio.get_running_loop()
        by_key = {copy.key: copy for copy in stored}
        # The last rollback. Its version is (a rising number, the worst `Trust` so far), and its value the writer
        # suffix.
        self._last = by_key.pop(b"", _NO_LOSS)
        self._current = {key.decode() for key, copy in by_key.items() if copy.version == self._last.version}
        self._catch_ups: dict[str, tuple[asyncio.Task[None], asyncio.Event]] = {}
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

    def begin_empty(self, wall_ms: int) -> None:
        """Record that this node starts without data, perhaps in the place of another node."""
        self._last = Copy(SPACE, b"", (wall_ms, int(Trust.CURRENT)), b"")
        self._persist(self._last)

    async def wait_until_current(self, name: str, replicas: Sequence[str]) -> None:
        """Return if the registers of a name may be read here. Otherwise start their catch-up, and wait briefly.

        Raises:
            Unreachable: The catch-up is unfinished, as when one of the other replicas does not reply. The fact
                `refills` marks a node that has started empty.
        """
        if self._last == _NO_LOSS or name in self._current:
            return
        if name not in self._catch_ups:
            is_counted = asyncio.Event()
            self._catch_ups[name] = start_task(self._catch_up(name, replicas, is_counted), self._loop), is_counted
        is_counted = self._catch_ups[name][1]
        if not is_counted.is_set() and name not in self.waiting:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(is_counted.wait(), _CATCH_UP_WAIT_S)
        if not is_counted.is_set():
            why = self.waiting.get(name, f"it fetches the registers {name!r}")
            hint = "start that replica; if it is gone for good, start an empty node under its name"
            if self.writer:
                raise Unreachable(f"this replica has gone back in time, and {why}", hint=hint)
            raise Unreachable(f"this replica has started empty, and {why}", hint=hint, refills=True)

    def note_held(self, name: str, replicas: Collection[str]) -> None:
        """Record that this node holds registers of a name."""
        if name in self._current and not self._holders.first_ids(name):
            self._persist_current(name)
        self._holders.note(name, replicas)

    async def close(self) -> None:
        """Stop catching up."""
        await cancel_all(*(task for task, _ in self._catch_ups.values()))

    async def _catch_up(self, name: str, replicas: Sequence[str], is_counted: asyncio.Event) -> None:
        """Fetch a name from every other replica. `is_counted` is set while this replica may answer reads."""
        me = self._identity
        missing = {it: "" for it in replicas if it != me.name}
        # A certain loss waits for every replica. A file that was only copied waits until the grace period ends.
        is_loss = self._last.version[1] == Trust.ROLLED_BACK
        is_copy = self._last.version[1] == Trust.COPIED

        async def fetch(other: str) -> None:
            nonlocal is_loss
            try:
                if not self.writer and await self._registers.first_id(name, other, me.name) not in ("", me.node):
                    is_loss = True
                    is_counted.clear()
                if await self._registers.fetch(name, other):
                    self._holders.note(name, replicas)
                del missing[other]
            except Error as error:
                missing[other] = f"{other} ({error.message})"

        delay_s = 0.0
        while True:
            await asyncio.gather(*map(fetch, list(missing)))
            if not missing or (is_copy and self._loop.time() >= self._grace_ends_at):
                break
            if is_loss or is_copy:
                self.waiting[name] = f"registers {name!r} wait for {', '.join(missing.values())}"
                delay_s = _RETRY_S
            elif len(self._catch_ups) > _CATCH_UPS_MAX:
                break
            else:  # no replica knows a predecessor, but a silent replica still may
                is_counted.set()
                delay_s = _SILENT_BACKOFF.after(delay_s)
            await asyncio.sleep(delay_s)
        self.waiting.pop(name, None)
        if len(self._current) >= _CURRENT_MAX:
            self._current.clear()  # each name then catches up once more
        self._current.add(name)
        if self.writer or self._holders.first_ids(name):
            self._persist_current(name)
        is_counted.set()
        del self._catch_ups[name]

    def _persist_current(self, name: str) -> None:
        if name:  # the empty key holds `_last`
            self._persist(Copy(SPACE, name.encode(), self._last.version, b""))
