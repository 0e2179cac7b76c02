"""The supervisor's watchdog for one worker: it reads heartbeats from a pipe, and kills a frozen worker.

A frozen worker cannot request its own restart. A worker sends heartbeats only while the healer, fdn's self-healing
part, watches it. Each heartbeat names the members to contact, and the request to send. When the heartbeats stop, the
parent reports that to a member, and kills the worker only if the reply tells it to.

While the parent starts a successor, it reports that too, so that the healer does not replace a returning node.
"""

import asyncio
import contextlib
import json
import os
from collections.abc import Callable, Iterator
from typing import Any, Final

from fdn.errors import Error
from fdn.hosting.processes.node_spawner import ChildProcess
from fdn.scopes.background import start_task, stop_task

__all__ = ("WorkerWatchdog",)

_HEARTBEAT_TIMEOUT_S: Final = 4.0
_REPORT_EVERY_S: Final = 1.5
_REQUEST_TIMEOUT_S: Final = 3.0
_READ_BYTES: Final = 65_536


class WorkerWatchdog:
    """Watches the heartbeat pipe of one process. Pass `descriptor` to the child, and then call `begin`.

    Args:
        kill: Kills the worker.
    """

    def __init__(self, kill: Callable[[], None]) -> None:
        self._kill = kill
        self._loop = asyncio.get_running_loop()
        self._reading, self.descriptor = os.pipe()
        # The last heartbeat: `seeds`, `cluster`, `key_file`, `request` and `payload`. Without `seeds`, nothing is
        # watched.
        self._beat: dict[str, Any] = {}
        self._beat_at = 0.0
        self._has_beat = asyncio.Event()

    def begin(self, process: ChildProcess) -> "asyncio.Task[None]":
        """Return a task that watches until the process has ended, and then closes the pipe."""
        self._loop.add_reader(self._reading, self._read)
        task = start_task(self._watch_until(process), self._loop)
        task.add_done_callback(lambda _: self.close())
        return task

    def close(self) -> None:
        """Close both ends of the pipe."""
        self._loop.remove_reader(self._reading)
        os.close(self._reading)
        os.close(self.descriptor)

    @contextlib.contextmanager
    def reporting_start(self) -> Iterator[None]:
        """During the block, keep reporting to the last heartbeat's members that a successor process is starting."""

        async def report_periodically() -> None:
            while self._beat.get("seeds"):
                await self._report(process="", is_starting=True)
                await asyncio.sleep(_REPORT_EVERY_S)

        reporting = start_task(report_periodically(), self._loop)
        try:
            yield
        finally:
            reporting.cancel()

    def _read(self) -> None:
        with contextlib.suppress(ValueError):
            self._beat = json.loads(os.read(self._reading, _READ_BYTES).splitlines()[-1])
        self._beat_at = self._loop.time()
        self._has_beat.set()

    async def _watch_until(self, process: ChildProcess) -> None:
        watching = start_task(self._watch(), self._loop)
        try:
            await process.wait()
        finally:
            await stop_task(watching)

    async def _watch(self) -> None:
        while True:
            if not self._beat.get("seeds"):
                self._has_beat.clear()
                await self._has_beat.wait()
            await asyncio.sleep(_REPORT_EVERY_S)
            if (
                self._silent_s() > _HEARTBEAT_TIMEOUT_S
                and await self._report()
                and self._silent_s() > _HEARTBEAT_TIMEOUT_S
            ):
                self._kill()
                return

    def _silent_s(self) -> float:
        return self._loop.time() - self._beat_at

    async def _report(self, **fields: object) -> bool:
        """Report the silence to the first member that replies, and return whether it wants the worker killed."""
        from fdn.client.client import Client

        beat = self._beat
        for seed in beat.get("seeds", ()):
            with contextlib.suppress(Error):
                client = Client(
                    seed,
                    cluster=beat["cluster"],
                    key_file=beat["key_file"],
                    timeout=_REQUEST_TIMEOUT_S,
                    reconnect=False,
                )
                async with client:
                    payload = beat["payload"] | {"silent_s": self._silent_s(), **fields}
                    return await client.call(beat["request"], payload, channel="coordination") is True
        return False
