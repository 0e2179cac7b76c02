"""Finds the moment at which all tasks of a workflow wait. One callback a turn serves every workflow on a loop."""

import asyncio
import contextvars
import dataclasses
from typing import Final

__all__ = ("until_rest",)

_IDLE_TURNS: Final = 12  # of the loop; a result needs a few to pass through nested `gather` calls


@dataclasses.dataclass(slots=True)
class _Watch:
    stirred: asyncio.Event
    rested: "asyncio.Future[None]"
    idle_turns: int = 0


_watches: dict[asyncio.AbstractEventLoop, list[_Watch]] = {}


async def until_rest(stirred: asyncio.Event) -> None:
    """Return when the loop has nothing else to run, or when `stirred` has stayed clear for several turns."""
    loop = asyncio.get_running_loop()
    while True:
        if loop not in _watches:
            _watches[loop] = []
            loop.call_soon(_on_turn, loop, context=contextvars.Context())
        stirred.clear()
        _watches[loop].append(watch := _Watch(stirred, loop.create_future()))
        await watch.rested
        if not stirred.is_set():
            return


def _on_turn(loop: asyncio.AbstractEventLoop) -> None:
    is_idle = not getattr(loop, "_ready", True)  # uvloop does not tell
    left = []
    for watch in _watches.pop(loop):
        if watch.rested.cancelled():
            continue
        watch.idle_turns = 0 if watch.stirred.is_set() else watch.idle_turns + 1
        watch.stirred.clear()
        if is_idle or watch.idle_turns >= _IDLE_TURNS:
            watch.rested.set_result(None)
        else:
            left.append(watch)
    if left:
        _watches[loop] = left
        loop.call_soon(_on_turn, loop)
