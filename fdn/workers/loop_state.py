"""The state that an event loop's pools share with its node: the settings, and the failures to start workers."""

import asyncio
import weakref
from collections.abc import Iterator

from fdn.settings.workers import WorkerSettings
from fdn.warnings.problems import Problem

__all__ = ("LoopPoolState", "loop_pool_state")


class LoopPoolState:
    """The state of one event loop's pools. A pool finds it through its loop, and so needs no reference to the node.

    Attributes:
        settings: The settings of the node that has started last on this loop.
        failures: For each pool that cannot start a worker: its name, the reason, and the time of the first failure.
    """

    def __init__(self) -> None:
        self.settings = WorkerSettings()
        self.failures: dict[object, tuple[str, str, float]] = {}

    def problems(self, node: str) -> Iterator[Problem]:
        """Yield one problem for each name whose workers cannot start. Any thread may call it."""
        for name, reason, since in {it[0]: it for it in self.failures.copy().values()}.values():
            yield Problem(
                kind="worker_start_failed",
                subject=f"{name}@{node}",
                sentence=f"{node} cannot start a worker process of {name}, so its work waits",
                reason=reason,
                look=f"fdn logs {node}",
                since=since,
                node=node,
            )


_states: "weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, LoopPoolState]" = weakref.WeakKeyDictionary()


def loop_pool_state(loop: asyncio.AbstractEventLoop) -> LoopPoolState:
    """Return the state of a loop's pools, and create it at the first use."""
    return _states.get(loop) or _states.setdefault(loop, LoopPoolState())
