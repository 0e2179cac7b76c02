"""The base class of the bridge's typed sockets and tunnels: their counters, tasks and waits.

The bridge connects *programs*, which use plain ZeroMQ and know nothing of fdn, to the cluster. A typed socket converts
a program's messages, and a tunnel forwards its bytes unparsed.
"""

import asyncio
import logging
import os
import socket
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Final

from fdn.bridge.options import BridgeOptions
from fdn.errors import ConfigError, Error
from fdn.messages.drop_log import DropLog
from fdn.scopes.background import TaskSet, cancel_all, start_task

__all__ = ("STOPPING", "UNSERVED_S", "BridgeEnd", "is_taken", "unusable")

STOPPING: Final = "the bridge has stopped"
UNSERVED_S: Final = 1.0  # how long a sender waits for an unserved name before the bridge logs the name
_log = logging.getLogger(__name__)
_RETRY_S: Final = 1.0
_QUIET_S: Final = 10.0  # the least interval between two warnings with one template


class BridgeEnd:
    """One running socket or tunnel, which one line of the bridge's options describes.

    Each received message ends in exactly one of `sent`, `refused`, `drops` and `unknown`. A tunnel counts bytes.

    Attributes:
        addresses: The addresses, with the real port after `bind=0`.
        all_ends: The sockets and tunnels of this bridge, including this one.
        public_key: The CURVE key in Z85, or empty.
        received: The messages that the bridge has taken, from a program or from the cluster.
        sent: The messages that the bridge has passed on, and the requests that got a result.
        refused: The requests that got an error.
        drops: The lost messages.
        unknown: The messages of which the bridge cannot know whether they have arrived.
        is_stopping: Whether the bridge is finishing its work in order to stop.
        changed: Set after each change that a condition of `until` may read.
    """

    def __init__(self, options: BridgeOptions) -> None:
        self.options = options
        self.loop = asyncio.get_running_loop()
        self.addresses: list[str] = []
        self.all_ends: Sequence[BridgeEnd] = (self,)
        self.public_key = ""
        self.received = self.sent = self.refused = self.unknown = 0
        self.drops: DropLog = DropLog(_log.warning, lambda seconds: self.loop.call_later(seconds, self.drops.flush))
        self.is_stopping = False
        self.changed = asyncio.Event()
        self._tasks = TaskSet()
        self._warned_at: dict[str, float] = {}  # by template
        self._unlogged_unknown = 0
        self._unknown_reason = ""
        self._unknown_timer: asyncio.TimerHandle | None = None

    def __str__(self) -> str:
        # `kind` is the type of the program's socket, such as `req`, or `tunnel`.
        return f"{self.options.kind} {self.address}"

    @property
    def address(self) -> str:
        """All addresses, separated by commas."""
        return ",".join(self.addresses)

    # -- counters

    def counts(self) -> dict[str, int]:
        """Return the counters by their names in the report."""
        return {
            "received": self.received,
            "sent": self.sent,
            "dropped": self.drops.count,
            "refused": self.refused,
            "unknown": self.unknown,
        }

    def drop(self, reason: object, count: int = 1) -> None:
        """Count and log lost messages."""
        self.drops.report("message", str(self), reason, count)

    def count_unknown(self, reason: object, count: int) -> None:
        """Count and log messages that may be lost."""
        if count:
            self.unknown += count
            self._unlogged_unknown += count
            self._unknown_reason = str(reason)
            if self._unknown_timer is None:
                self.log_unknown()

    def log_unknown(self) -> None:
        """Log the possibly lost messages since the last such line. Further ones share a line after `_QUIET_S`."""
        if self._unknown_timer:
            self._unknown_timer.cancel()
            self._unknown_timer = None
        if count := self._unlogged_unknown:
            self._unlogged_unknown = 0
            _log.warning("%s: up to %d message(s) may be lost: %s", self, count, self._unknown_reason)
            self._unknown_timer = self.loop.call_later(_QUIET_S, self.log_unknown)

    def warn(self, template: str, *values: object) -> None:
        """Log a warning, unless a warning with this template is recent."""
        self.log(logging.WARNING, template, *values)

    def log(self, level: int, template: str, *values: object) -> None:
        """Log a line, unless a line with this template is recent."""
        # The default lets a template's first warning through at any loop time.
        if self.loop.time() >= self._warned_at.get(template, -_QUIET_S) + _QUIET_S:
            self._warned_at[template] = self.loop.time()
            _log.log(level, "%s: %s", self, template % values)

    # -- waiting

    async def until(self, is_met: Callable[[], object], *, outlasts_stop: bool = False) -> None:
        """Wait until `is_met` returns true, or the bridge stops. With `outlasts_stop`, a stop does not end the wait."""
        while not is_met() and (outlasts_stop or not self.is_stopping):
            self.changed.clear()
            await self.changed.wait()

    async def run_while(self, work: Coroutine[Any, Any, None], holds: Callable[[], object]) -> None:
        """Run `work`, and cancel it when `holds` returns false, or the bridge stops."""
        task = start_task(work, self.loop)
        # `until` checks its condition only when `changed` is set.
        task.add_done_callback(lambda _: self.changed.set())
        try:
            await self.until(lambda: task.done() or not holds())
        finally:
            await cancel_all(task)
        # Raise the error of `work`, if it had one.
        if not task.cancelled():
            task.result()

    async def run_until_stopped(self, work: Callable[[], Awaitable[object]]) -> None:
        """Run `work` again and again until the bridge stops.

        An error, such as an outage or a missing permission, may be temporary. It is logged, and retried after a second.
        """
        logged = ""
        while not self.is_stopping:
            try:
                await work()
                logged = ""
            except Error as error:
                # Log only when the error code differs from that of the previous failure.
                if logged != (logged := error.wire_code):
                    _log.warning("%s tries again every second: %s", self, error)
                await asyncio.sleep(_RETRY_S)

    def spawn(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Start a task that `stop` waits for."""
        return self._tasks.keep(start_task(work, self.loop))

    async def stop(self, grace_s: float) -> None:
        """End the waits, and let the spawned tasks finish. Cancel the tasks that outlast `grace_s`."""
        self.is_stopping = True
        self.changed.set()
        ends_at = self.loop.time() + grace_s
        while self._tasks and self.loop.time() < ends_at:
            await asyncio.wait(self._tasks, timeout=ends_at - self.loop.time())
        await cancel_all(*self._tasks)


def is_taken(path: str) -> bool:
    """Return whether a path holds a file or a live socket. A new listener would delete either."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(_RETRY_S)
        # `connect_ex` returns 0 if a listener accepts.
        return os.path.isfile(path) or probe.connect_ex(path) == 0


def unusable(address: object, cause: str | None) -> ConfigError:
    """Return the error for an address that cannot be opened."""
    hint = "name a free address of this machine; if the program binds this address, write connect="
    return ConfigError(f"{address} cannot be used: {cause}", hint=hint)
