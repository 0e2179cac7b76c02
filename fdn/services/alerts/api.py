"""`node.problems` and `client.problems`: read and follow the cluster's list of problems."""

from collections.abc import AsyncGenerator, AsyncIterator
from typing import Final

from fdn.services.alerts.requests import (
    ListProblems,
)
from fdn.system_requests.handle import Handle
from fdn.system_requests.retry import with_retries
from fdn.system_requests.typed import Port
from fdn.system_requests.watch_iterator import WatchIterator
from fdn.values.durations import Duration, to_seconds
from fdn.warnings.problems import ProblemList

__all__ = ("ProblemReader",)

_WAIT_MAX_S: Final = 10.0
_FAILURES_MAX: Final = 5


class ProblemReader(Handle):
    """The list of problems that the overview, `fdn doctor` and the alerts show."""

    def __init__(self, port: Port) -> None:
        self._port = port

    async def ls(self, *, timeout: Duration | None = None) -> ProblemList:
        """Return the current problems, the worst first. The result is falsy while the cluster is healthy."""
        wait_s = min(_WAIT_MAX_S, 0.8 * self._port.node_timeout_s(to_seconds("timeout", timeout)))
        return await self._port.send_request(ListProblems(wait_s), timeout)

    def watch(self, *, interval: Duration = 1.0) -> AsyncIterator[ProblemList]:
        """Yield the list now, and again whenever a problem begins, ends, or changes its level, cause or alert.

        A change of a problem's figures alone yields nothing. A slow reader gets the latest list, and misses the lists
        in between.

        Raises:
            Unreachable: The node has stopped, or five requests in a row have failed.
        """
        known: object = None

        async def lists() -> AsyncGenerator[ProblemList]:
            nonlocal known
            interval_s = to_seconds("interval", interval, required=True)
            found = await self._port.unless_closed(self.ls())
            while found is not None:
                fingerprint = {(it.id, it.level, it.under, it.alert, it.acked_by, it.silenced) for it in found}
                if fingerprint != known:
                    known = fingerprint
                    yield found
                await self._port.sleep(interval_s)
                if self._port.is_closed():  # another request would reopen the client
                    return
                listing = with_retries(self.ls, interval_s, tries_max=_FAILURES_MAX, is_read=True, clock=self._port)
                found = await self._port.unless_closed(listing)

        return WatchIterator(lists, self._port.is_closed)
