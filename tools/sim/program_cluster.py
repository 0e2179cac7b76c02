"""The real leader and runners of workflows over a model of their partition, without membership and consensus.

Messages and commits take nanoseconds, so a kill rarely falls between a step's end and its commit. The oracle relies on
that. `sim actors` runs workflows over a slow network that loses messages.
"""

import asyncio
import functools
import random
from collections.abc import Mapping
from typing import Any, Final

import msgspec

import fdn
from fdn.services.tasks.leader import TaskLeader
from fdn.services.tasks.messages import ToTaskLeader
from fdn.services.tasks.settings import TaskSettings
from fdn.services.tasks.worker.runner import RunnerHost
from fdn.services.workflows.runner import WorkflowRunner
from tools.sim.task_cluster import ModelTable

__all__ = ("ProgramCluster",)

_SETTINGS: Final = TaskSettings()
_OUTBOX: Final = "!"  # begins the keys of `ModelTable`'s outbox
_COMMIT_S_MAX: Final = 1e-7
_LEAVE_S: Final = 2.0


class ProgramCluster:
    """One partition and its workers.

    Attributes:
        down: The names of the killed workers.
    """

    def __init__(self, rng: random.Random) -> None:
        self._loop, self._rng = asyncio.get_running_loop(), rng
        self._committed: dict[str, bytes] = {}
        self._runners: dict[str, list[WorkflowRunner]] = {}
        self._generations: dict[str, int] = {}
        self._is_led = asyncio.Event()
        self.down: set[str] = set()
        self.elect()

    def elect(self) -> None:
        """Begin a leadership with the committed rows."""
        self._table = ModelTable(self._committed, lambda: self._rng.uniform(0, _COMMIT_S_MAX), self._commit)
        self._leader = TaskLeader(self._table, _SETTINGS, self._loop.time, lambda node: 0)
        self._leader.on_members(frozenset(self._runners))
        self._is_led.set()
        self._deliver(self._committed)

    def depose(self) -> None:
        """End the leadership."""
        self._is_led.clear()
        self._leader.close()
        self._table.end(self._rng.random())

    def start(self, name: str, app: fdn.App) -> None:
        """Start a worker with a build."""
        generation = self._generations[name] = self._generations.get(name, 0) + 1
        ask = functools.partial(self._send, name)
        host = RunnerHost(name, name, lambda: generation, self._loop.time(), _SETTINGS, ask, self._rng)
        self._runners[name] = [WorkflowRunner(it, host) for it in app.tasks.values()]
        self.down.discard(name)
        self._leader.on_members(frozenset(self._runners))
        for runner in self._runners[name]:
            runner.start()

    async def stop(self, name: str) -> None:
        """Let a worker drain and leave."""
        await asyncio.gather(*(it.drain() for it in self._runners[name]))
        await asyncio.gather(*(it.leave(_LEAVE_S) for it in self._runners[name]))
        await self.kill(name)

    async def kill(self, name: str) -> None:
        """End a worker without a message."""
        self.down.add(name)
        await asyncio.gather(*(it.close() for it in self._runners.pop(name)))
        self._leader.on_members(frozenset(self._runners))

    async def close(self) -> None:
        """Stop everything."""
        for name in [*self._runners]:
            await self.kill(name)
        self.depose()

    async def ask(self, message: ToTaskLeader, kind: Any = Any) -> Any:
        """Return the leader's answer to a user."""
        return msgspec.msgpack.decode(await self._send("user", message, 0.0), type=kind)

    async def _send(self, name: str, message: ToTaskLeader, timeout_s: float) -> bytes:
        request = msgspec.msgpack.encode(message)
        while True:
            await self._is_led.wait()
            if name in self.down:
                await self._loop.create_future()
            await asyncio.wait([reply := self._leader.answer(name, request)])
            if not reply.cancelled():
                return reply.result()

    def _commit(self, changes: Mapping[str, bytes | None]) -> None:
        for key, value in changes.items():
            if value is None:
                self._committed.pop(key, None)
            else:
                self._committed[key] = value
        self._deliver(changes)

    def _deliver(self, rows: Mapping[str, bytes | None]) -> None:
        def on_answer(table: ModelTable, key: str, reply: "asyncio.Future[bytes]") -> None:
            if not reply.cancelled() and table is self._table and self._is_led.is_set():
                reply.result()
                table.write({key: None})

        for key, request in rows.items() if self._is_led.is_set() else ():
            if key.startswith(_OUTBOX) and request is not None:
                self._leader.answer(_OUTBOX, request).add_done_callback(functools.partial(on_answer, self._table, key))
