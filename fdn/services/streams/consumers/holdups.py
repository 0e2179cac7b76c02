"""Detection of a *holdup* in a durable subscription: a long handler run for which the group's other events wait.

Only the stream's leader knows that events wait. So the consumer queries it once all its handlers have run for
`LASTING_S`.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Container, Iterable
from typing import Any, Final

from fdn.errors import Error
from fdn.messages.holdups import LASTING_S, Holdup, describe
from fdn.services.streams.consumers.requests import ListGroups
from fdn.system_requests.typed import Port

__all__ = ("ConsumerHoldups",)

_log = logging.getLogger(__name__)
_CHECK_INTERVAL_S: Final = 5.0


class ConsumerHoldups:
    """Watches the handler runs of one consumer.

    Args:
        streams: Returns the names of the streams that the consumer reads.

    Attributes:
        began: The loop time at which each running task has begun its event.
    """

    def __init__(self, port: Port, group: str, streams: Callable[[], Iterable[str]]) -> None:
        self.began: dict[asyncio.Task[Any], float] = {}
        self.is_watching = False
        self._port = port
        self._group = group
        self._streams = streams
        self._found: Holdup | None = None

    @property
    def current(self) -> Holdup | None:
        """The holdup that the last check found, unless its run has ended."""
        runs: Container[object] = self.began.items()
        return self._found if self._found is not None and self._found.run in runs else None

    async def watch(self) -> None:
        """Check periodically until no handler runs, and log each new holdup. Set `is_watching` before the call."""
        try:
            while True:
                await asyncio.sleep(_CHECK_INTERVAL_S)
                if not self.began:
                    return
                earlier = self.current
                with contextlib.suppress(Error):  # the feed reports an outage
                    self._found = await self._check()
                if earlier is None and (found := self.current) is not None:
                    what = f"the durable subscription {self._group}"
                    _log.warning("%s", describe(what, found.waiting, found.known_s, found.locate()))
        finally:
            self.is_watching = False

    async def _check(self) -> Holdup | None:
        """Return a holdup if even the newest run is long, events wait, and no other consumer makes progress."""
        task, began = max(self.began.items(), key=lambda run: run[1])
        if (ran_s := asyncio.get_running_loop().time() - began) < LASTING_S:
            return None
        from fdn.runner.wait_location import wait_location

        if not (line := wait_location(task)):  # the handler passes the event to a client's worker, or to a process
            return None
        rows = [
            row for it in list(self._streams()) for row in await self._port.send_request(ListGroups(it, self._group))
        ]
        waiting = sum(row["lag"] - row["running"] - row["retrying"] for row in rows)
        do_others_work = sum(row["running"] for row in rows) > len(self.began)
        return None if waiting <= 0 or do_others_work else Holdup((task, began), waiting, lambda: line, ran_s)
