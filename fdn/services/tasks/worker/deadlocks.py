"""Distributed deadlock detection for runs that wait for tasks which their own limits keep from starting.

A node reports to the leader of each task name what its runs wait for. It then follows the wait-for graph from leader to
leader, as in the edge chasing of Chandy, Misra and Haas (1983). If no path reaches work that can make progress, the run
is deadlocked. A deadlock is only reported as a problem, not resolved.

`DeadlockDetector` runs on the worker node, and `trace_waits` on each leader.
"""

import asyncio
import collections
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Final

import msgspec

from fdn.errors import Error
from fdn.runner.slot_lending import AwaitedTask
from fdn.services.tasks.messages import ReportWaits, ToTaskLeader, TraceWaits

if TYPE_CHECKING:
    from fdn.services.tasks.decisions.shared_limits import SharedLimits
    from fdn.services.tasks.decisions.task_queue import TaskQueue

__all__ = ("DeadlockDetector", "trace_waits")

_CHECK_INTERVAL_S: Final = 5.0
_REQUEST_TIMEOUT_S: Final = 10.0
_CHASES_MAX: Final = 4  # runs whose waits one check follows
_EDGES_MAX: Final = 20_000  # vertices that one search visits before it gives up
_HOLDERS: Final = ""  # a pseudo task id: all runs of the name
_SHARERS: Final = "\0"  # a pseudo task id: all runs under the shared limit of that name
_decode = msgspec.msgpack.Decoder(list[AwaitedTask] | None).decode


def trace_waits(message: TraceWaits, queue: "TaskQueue | None", limits: "SharedLimits") -> list[AwaitedTask] | None:
    """Return everything that the message's tasks wait for, or None if one of them can make progress."""
    found: set[AwaitedTask] = set()
    for task_id in message.ids:
        if task_id == _SHARERS:
            edges = [(name, _HOLDERS) for name in limits.holders(message.name)]
        else:
            edges = [] if queue is None else _edges(queue, task_id)
        if not edges:
            return None
        found.update(edges)
    return sorted(found)


def _edges(queue: "TaskQueue", task_id: str) -> list[AwaitedTask]:
    """Return a task's edges in the wait-for graph. A task without edges counts as able to make progress."""
    store, policy, name = queue.store, queue.policy, queue.store.name
    if task_id == _HOLDERS:
        return [(name, it.id) for it in store.held.values()]
    if (record := store.get(task_id)) is None:
        return []
    if record.state == "running":
        # `holder` is the node that runs the task, and `stamp` is the run's fencing token.
        return queue.waits.get(record.holder, {}).get(record.stamp, [])
    if record.unique and (first := queue.unique.first(record.unique)) not in ("", task_id):
        return [(name, first)] if record.state == "scheduled" else []
    if record.state != "waiting" or store.row.paused_at:
        return []
    # A blocked task waits for its `per` key. `store.held` has the tasks that are granted to a node.
    if record.is_blocked and queue.granter.keys.is_full(record.key):
        return [(name, it.id) for it in store.held.values() if it.key == record.key]
    if queue.granter.is_full():
        return [(name, _HOLDERS)]
    return [(policy.shared, _SHARERS)] if policy.shared else []


class DeadlockDetector:
    """Detects deadlocks among the runs of one name on one node, while some of them wait for tasks.

    Args:
        send_request: Sends a message to the leader of its name, with a timeout in seconds.
        waits: Returns the id and the awaited tasks of each run that waits, by token.

    Attributes:
        name: The name of the tasks.
        deadlocked: The id of a deadlocked run and one task that it waits for, or None.
    """

    def __init__(
        self,
        name: str,
        send_request: Callable[[ToTaskLeader, float], Awaitable[bytes]],
        waits: Callable[[], Mapping[int, tuple[str, list[AwaitedTask]]]],
    ) -> None:
        self.name = name
        self._send_request = send_request
        self._waits = waits
        # The tokens of the runs that the current rotation has already searched from.
        self._chased: set[int] = set()
        self._suspect = 0  # the token of the run that the last check has found deadlocked
        self.deadlocked: tuple[str, AwaitedTask] | None = None

    async def watch(self) -> None:
        """Report and check the waits at intervals, and return when there are none."""
        is_reported = False
        while True:
            await asyncio.sleep(_CHECK_INTERVAL_S)
            waits = self._waits()
            with contextlib.suppress(Error):  # no leader replies
                # Also send an empty report, which clears the earlier waits at the leader.
                if waits or is_reported:
                    is_reported = True
                    await self._send_request(
                        ReportWaits(self.name, {token: it[1] for token, it in waits.items()}), _REQUEST_TIMEOUT_S
                    )
                await self._check(waits)
            if not self._waits():
                self.deadlocked = None
                return

    async def _check(self, waits: Mapping[int, tuple[str, list[AwaitedTask]]]) -> None:
        """Search from the suspected run, and from a few other runs in rotation.

        The leaders' replies are not a consistent snapshot, so two consecutive checks must agree on a deadlock.
        """
        if self._chased >= waits.keys():
            self._chased.clear()
        tokens = [self._suspect] * (self._suspect in waits) + [it for it in waits if it not in self._chased]
        for token in tokens[:_CHASES_MAX]:
            self._chased.add(token)
            task_id, awaited = waits[token]
            if await self._is_deadlocked(awaited):
                self.deadlocked = (task_id, awaited[0]) if token == self._suspect else None
                self._suspect = token
                return
        self._chased &= waits.keys()
        self._suspect = 0
        self.deadlocked = None

    async def _is_deadlocked(self, start: Iterable[AwaitedTask]) -> bool:
        """Return whether no path from these tasks reaches work that can make progress."""
        seen, edges = set(start), set(start)
        while edges and len(seen) < _EDGES_MAX:
            by_name = collections.defaultdict(list)
            for name, task_id in sorted(edges):
                by_name[name].append(task_id)
            edges = set()
            for name, ids in by_name.items():
                if (found := _decode(await self._send_request(TraceWaits(name, ids), _REQUEST_TIMEOUT_S))) is None:
                    return False
                edges.update(set(found) - seen)
            seen |= edges
        # Edges remain only if the search has given up at `_EDGES_MAX`, which counts as no deadlock.
        return not edges
