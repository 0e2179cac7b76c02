"""The machines of a restore: their supervisors, and the copies of their directories."""

import asyncio
import contextlib
import dataclasses
from collections.abc import Mapping, Set
from typing import Final

import fdn
from fdn.testing.disk import Files
from tools.sim.cluster.restores.replicas import replicas_of
from tools.sim.cluster.restores.tokens import tokens_in
from tools.sim.cluster.shapes import SimCluster
from tools.sim.cluster.world import Process

__all__ = ("SETTLED_S", "DirectoryCopy", "Machines")

# A disk records a commit up to two one-second ticks after the write. Until then, the write looks like the
# unacknowledged tail that any crash leaves, and no node could distinguish its loss from a failover.
SETTLED_S: Final = 2.5
_RESTART_S: Final = 1.0
_START_S: Final = 3.0  # a start may wait for other nodes, and the story goes on without it

Log = tuple[str, str]  # name and uid


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DirectoryCopy:
    """A directory at one moment.

    Attributes:
        held: The log of each token that the node's replicas and its files held.
        settled: The tokens of `held` that the node had held for `SETTLED_S`.
        elsewhere: The logs that only other nodes stored.
    """

    files: Files
    made_at: float
    held: Mapping[str, Log]
    settled: Set[str]
    elsewhere: Set[Log]


class Machines:
    """Starts, ends, copies and restores the nodes.

    Attributes:
        stores: The names of the state nodes.
        workers: The names of the workers.
        frozen: The paused nodes. They count as switched off, and `start` lets them go on.
    """

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.world = cluster.world
        self.stores = [f"n{it + 1}" for it in range(cluster.shape.state_nodes)]
        self.workers = [f"w{it + 1}" for it in range(cluster.shape.workers)]
        self.frozen: list[str] = []
        self._supervisors: dict[str, asyncio.Task[None]] = {}
        self._held_since: dict[tuple[Process, str], float] = {}

    def powered(self) -> list[str]:
        """Return the nodes that run or try to start."""
        return sorted(self._supervisors)

    def running(self) -> list[str]:
        """Return the state nodes whose start has ended."""
        return [it for it in self.stores if it in self._supervisors and self._supervisors[it].done()]

    async def start(self, *names: str, wait_s: float = _START_S) -> None:
        """Start nodes as a process supervisor does, retrying until they run."""
        starts = {it: asyncio.create_task(self._supervise(it)) for it in names if it not in self._supervisors}
        self._supervisors |= starts
        if starts:
            await asyncio.wait(starts.values(), timeout=wait_s)

    async def _supervise(self, name: str) -> None:
        if name in self.frozen:
            self.frozen.remove(name)
            self.cluster.resume(name)
            return
        while self._supervisors.get(name) is asyncio.current_task():
            with contextlib.suppress(fdn.Error):
                await self.cluster.start(name, **self.cluster.settings_of(name))
                return
            await asyncio.sleep(_RESTART_S)

    def freeze(self, name: str) -> None:
        """Pause a node. It keeps its leaderships in memory, whatever the other nodes do meanwhile."""
        del self._supervisors[name]
        self.frozen.append(name)
        self.cluster.pause(name)

    async def crash(self, *names: str) -> None:
        """Cut the power of nodes at one moment, and return when their files are free."""
        cluster = self.cluster
        self.frozen = [it for it in self.frozen if it not in names]
        for name in names:
            self._supervisors.pop(name, None)
            cluster.crash(name)
        for name in names:
            if cluster[name] in cluster._killed:
                await asyncio.shield(cluster._killed[cluster[name]])
            if name in self.stores:
                cluster._disk(name).apply_crash()

    async def stop(self, name: str) -> None:
        """Stop a node gracefully. A node that is still starting is killed."""
        if self._supervisors[name].done():
            await self.cluster.stop(name)
        await self.crash(name)

    def copy(self, name: str) -> DirectoryCopy:
        """Copy the directory of a running node, and note what the node holds."""
        now, process = self.world.now, self.cluster.processes[name]
        files = self.cluster.copy_directory(name)
        stored = {token for content in files.values() for token in tokens_in(content)}
        replicas = replicas_of(self.cluster[name]).items()
        held = {token: (log, it.uid) for log, it in replicas for token in tokens_in(it.content or b"") & stored}
        return DirectoryCopy(
            files=files,
            made_at=now,
            held=held,
            settled={it for it in held if self._held_since.setdefault((process, it), now) + SETTLED_S <= now},
            elsewhere={(log, it.uid) for log, it in replicas if it.content is None},
        )

    async def put_back(self, name: str, copy: DirectoryCopy, *, is_snapshot: bool) -> None:
        """Restore a directory. A disk's snapshot keeps the times of the files, so the node cannot see the restore."""
        if not is_snapshot:
            await self.cluster.put_back(name, copy.files)
            return
        disk = self.cluster._disk(name)
        disk._survivors = dict(copy.files)
        disk.apply_crash()
        for path in sorted(disk.folder.rglob("*"), reverse=True):
            if path.is_dir() and not any(path.iterdir()):
                path.rmdir()
