"""A node's LRU cache of waiting workflows that stay loaded, so that their next run needs no replay.

A `Replay` is one *pass*: an execution of the workflow's function. It is *loaded* while its asyncio tasks exist, and
*unloading* cancels them. A *frozen* pass runs no code until it is resumed.
"""

import asyncio
import collections
import contextvars
import dataclasses
import functools
from typing import Final

from fdn.scopes.background import start_task
from fdn.services.tasks.settings import TaskSettings
from fdn.services.tasks.worker.run_state import HeldRun
from fdn.services.workflows.replay import Replay

__all__ = ("FlowCache", "LoadedFlow")

_IDLE_S: Final = 0.5
_IDLE_S_PER_ENTRY: Final = 0.1  # a longer history is kept longer, because its replay costs more
_FLOW_BYTES: Final = 16 * 1024  # this size and `_ENTRY_BYTES` are estimates
_ENTRY_BYTES: Final = 1536
_Key = tuple[str, str]  # the workflow's name and id


@dataclasses.dataclass(frozen=True, slots=True)
class LoadedFlow:
    """A cached workflow: its frozen pass, and the run whose slots and context the pass's code still references."""

    replay: Replay
    run: HeldRun
    size: int
    timer: asyncio.TimerHandle


class FlowCache:
    """The cached workflows of one node.

    A workflow is evicted and unloaded after its idle time, when the cache exceeds `tasks.cache_bytes_max`, or when
    anything other than its history wakes it.
    """

    def __init__(self, settings: TaskSettings) -> None:
        self._settings = settings
        self._flows: collections.OrderedDict[_Key, LoadedFlow] = collections.OrderedDict()
        self._size = 0
        self._unloading: dict[asyncio.Task[None], str] = {}  # each task with its workflow's name

    def put(self, replay: Replay, run: HeldRun) -> None:
        """Freeze a waiting pass and cache it. The cache is then responsible for unloading it."""
        key, entries = (replay.name, replay.id), len(replay.history.steps)
        self.evict(key)
        evict = functools.partial(self.evict, key)
        idle_s = min(_IDLE_S + entries * _IDLE_S_PER_ENTRY, self._settings.cache_idle_s)
        size = _FLOW_BYTES + entries * _ENTRY_BYTES + replay.size
        self._flows[key] = LoadedFlow(replay, run, size, asyncio.get_running_loop().call_later(idle_s, evict))
        self._size += size
        replay.freeze(evict)
        if size > self._settings.cache_bytes_max:
            evict()
        while self._size > self._settings.cache_bytes_max:
            self.evict(next(iter(self._flows)))

    def take(self, key: _Key) -> LoadedFlow | None:
        """Remove a workflow from the cache and return it. The caller must resume or unload it."""
        if (found := self._flows.pop(key, None)) is not None:
            found.timer.cancel()
            self._size -= found.size
        return found

    def evict(self, key: _Key) -> None:
        """Evict a workflow, if it is cached, and unload it in the background."""
        if (found := self.take(key)) is not None:
            task = start_task(found.replay.unload(), context=contextvars.Context())
            self._unloading[task] = found.replay.name
            task.add_done_callback(self._unloading.pop)

    async def clear(self, name: str, timeout_s: float) -> None:
        """Unload the workflows of one name, and wait for their `finally` blocks."""
        for key in [it for it in self._flows if it[0] == name]:
            self.evict(key)
        if tasks := [task for task, it in self._unloading.items() if it == name]:
            await asyncio.wait(tasks, timeout=timeout_s)
