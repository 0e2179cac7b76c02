"""Graceful drain of a node: named stages that run in order, within one timeout.

No stage refuses work that arrives during the drain. Instead, the first stage notifies the other members, which then
send new work to other nodes.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

import msgspec

from fdn.scopes.background import as_future

__all__ = ("DrainReport", "DrainStage", "Stage", "drain")

_log = logging.getLogger(__name__)
_TICK_S: Final = 0.001  # a timer may fire this early
_CANCEL_S: Final = 0.5  # how long a timed-out stage may take to handle its cancellation


class Stage(msgspec.Struct, frozen=True):
    """One stage of a drain: a kind of unfinished work to wait for.

    Attributes:
        left: Returns the current number of unfinished items, such as calls, events or members.
    """

    name: str
    wait: Callable[[], Awaitable[object]]
    left: Callable[[], int]


class DrainStage(msgspec.Struct, frozen=True):
    """The result of one stage of a drain.

    Attributes:
        name: `members`, `timers`, `calls`, `clients`, `events`, `deliveries`, `sends`, or the name of another part.
        before: The number of unfinished items at the start of the stage.
        left: The number of unfinished items at the end of the stage.
        seconds: The duration of the stage.
    """

    name: str
    before: int
    left: int
    seconds: float


class DrainReport(msgspec.Struct, frozen=True):
    """The result of `node.drain()`. It is true if every stage finished in time.

    Attributes:
        stages: The stages in execution order.
    """

    stages: tuple[DrainStage, ...]

    def __bool__(self) -> bool:
        return not any(stage.left for stage in self.stages)

    def by_name(self) -> Mapping[str, DrainStage]:
        """The stages by their names."""
        return {stage.name: stage for stage in self.stages}


async def drain(
    stages: tuple[Stage, ...],
    left_s: Callable[[], float],
    loop: asyncio.AbstractEventLoop,
    on_stage_end: Callable[[DrainStage], None],
) -> DrainReport:
    """Wait for each stage in turn, and report its unfinished work. The node's shutdown disposes of that work.

    Args:
        left_s: Returns the time that is left for all stages together.
    """
    done: list[DrainStage] = []
    for stage in stages:
        began, before = loop.time(), stage.left()
        waiting = as_future(stage.wait())
        try:
            await asyncio.wait([waiting], timeout=max(0.0, left_s()))
            while not waiting.done() and left_s() > _TICK_S:
                await asyncio.wait([waiting], timeout=left_s())
        finally:
            if not waiting.done():
                waiting.cancel()
                await asyncio.wait([waiting], timeout=_CANCEL_S)
            elif not waiting.cancelled() and waiting.exception() is not None:
                _log.error("draining: stage %s failed", stage.name, exc_info=waiting.exception())
        result = DrainStage(stage.name, before, stage.left(), loop.time() - began)
        done.append(result)
        on_stage_end(result)
    return DrainReport(tuple(done))
