"""Detects that a replica of quorum registers was replaced by an empty node with the same name.

An empty node cannot know what its predecessor has acknowledged, nor which names of registers it held. So each replica
remembers the first node id that it has seen for every other replica. Another id under that name is a replacement.
"""

import asyncio
import contextlib
import functools
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from typing import Final

import msgspec

from fdn.consensus.storage.versioned_values import Copy
from fdn.coordination.leaderless.crdt_driver import PersistWrite
from fdn.errors import BadRequest, Conflict, Error
from fdn.runtime.membership.view import Member
from fdn.scopes.background import cancel_all, start_task
from fdn.system_requests.retry import with_retries

__all__ = ("KEY_PREFIX", "SPACE", "ReplicaHolders")

SPACE: Final = "rollback"  # the namespace on the disk, shared with `ReplicaRollback`
KEY_PREFIX: Final = b"\0"  # precedes the name of the registers
_UNSEEN: Final = ""  # the node id of a replica that this node has never seen alive
_decode = msgspec.msgpack.Decoder(dict[str, str]).decode


class ReplicaHolders:
    """The first node id of each replica, for the registers that this node holds.

    Args:
        stored: The values of `SPACE` whose keys have `KEY_PREFIX`.
        persist: Persists a write.
        start_refill: Takes a replica, a name and all its replicas, and makes that replica fetch those registers.
    """

    def __init__(
        self,
        stored: Iterable[Copy],
        persist: PersistWrite,
        start_refill: Callable[[str, str, Collection[str]], Awaitable[object]],
    ) -> None:
        self._persist = persist
        self._start_refill = start_refill
        # By the name of the registers, then by the name of the replica.
        self._first_ids = {it.key.removeprefix(KEY_PREFIX).decode(): _decode(it.value or b"") for it in stored}
        self._live: dict[str, tuple[str, int]] = {}  # the node id and boot generation of each live member, by name
        self._tasks: dict[str, asyncio.Task[None]] = {}  # by the name of the replica

    def first_ids(self, name: str) -> Mapping[str, str]:
        """Return the first node id of each replica of a name. The result is empty if this node holds none of it."""
        return self._first_ids.get(name, {})

    def note(self, name: str, replicas: Collection[str]) -> None:
        """Record that this node holds registers of a name."""
        known = self.first_ids(name)
        ids = {it: known.get(it) or self._live.get(it, (_UNSEEN,))[0] for it in replicas}
        if ids != known:
            self._first_ids[name] = ids
            self._persist(Copy(SPACE, KEY_PREFIX + name.encode(), (0, 0), msgspec.msgpack.encode(ids)))

    def on_members(self, live: Iterable[Member]) -> None:
        """Let each replacement among the live members fetch its registers."""
        before, self._live = self._live, {it.name: (it.node, it.generation) for it in live}
        changed = {replica for replica, _ in before.items() ^ self._live.items()}
        if not changed:
            return
        replaced: dict[str, list[str]] = {}  # the names of the registers, by replica
        for name, ids in self._first_ids.items():
            for replica in sorted(changed.intersection(ids)):
                if ids[replica] == _UNSEEN:
                    self.note(name, ids)
                elif replica in self._live and self._live[replica][0] != ids[replica]:
                    replaced.setdefault(replica, []).append(name)
        for replica in sorted(changed.intersection(self._tasks)):
            self._tasks.pop(replica).cancel()
        for replica, names in replaced.items():
            self._tasks[replica] = start_task(self._refill(replica, names))

    async def close(self) -> None:
        """Stop the requests to replacements."""
        await cancel_all(*self._tasks.values())

    async def _refill(self, replica: str, names: Iterable[str]) -> None:
        for name in names:
            attempt = functools.partial(self._start_refill, replica, name, [*self._first_ids[name]])
            with contextlib.suppress(Error):
                await with_retries(attempt, when=_has_not_begun)


def _has_not_begun(error: Error) -> bool:
    return not (isinstance(error, BadRequest | Conflict) or error.facts.get("refills"))
