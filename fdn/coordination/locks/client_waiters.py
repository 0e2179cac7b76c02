"""Reports to the leader the waiting claims whose client has disconnected from this node.

libzmq reports a lost connection only on a send, so the node probes each client while its claim waits. It repeats the
report while the claim waits, because the client's last poll may still reach a new leader. See
`fdn.coordination.locks.waiter_presence`.
"""

import asyncio
import contextlib
import contextvars
import math
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import msgspec

from fdn.coordination.requests.messages import WaitQueueReply, WaitQueueRequest
from fdn.errors import Error
from fdn.runtime.control.control_requests import session_var
from fdn.runtime.control.request_fields import bounded
from fdn.runtime.links.sessions import Session
from fdn.runtime.links.stall_fence import PROBE
from fdn.scopes.background import TaskSet, cancel, cancel_all, start_task

__all__ = ("ClientWaiters",)

_PROBE_S: Final = 0.5  # between two probes of one client
_PROBE_S_MIN: Final = 0.05  # arrivals within this time share one round of probes
_NEXT_POLL_S: Final = 5.0  # a claim stays watched for this long between two polls
_REPORT_TIMEOUT_S: Final = 2.0
_REPORTS_MAX: Final = 256  # in flight
_WATCHED_MAX: Final = 16_384  # as many as the polls that a leader serves


class _Watch(NamedTuple):
    session: Session
    ends_at: float


class ClientWaiters:
    """The waiting claims of this node's clients. It belongs to the control plane's loop.

    Args:
        send: Sends a request to the leader, with a timeout in seconds.
    """

    def __init__(
        self, send: Callable[[WaitQueueRequest, float], Awaitable[WaitQueueReply]], loop: asyncio.AbstractEventLoop
    ) -> None:
        self._send = send
        self._loop = loop
        self._watches: dict[WaitQueueRequest, _Watch] = {}  # by the report of the claim's absence
        self._reports = TaskSet()
        self._timer: asyncio.TimerHandle | None = None
        self._probed_at = -math.inf

    def watch(self, poll: WaitQueueRequest, timeout_s: float = 0.0) -> None:
        """Watch the client of the running request, which waits for a claim."""
        session = session_var.get()
        # A client without any feature may be a bare socket that takes the next message for its reply.
        if session is None or not session.is_client or not session.hello.features:
            return
        report = _report_of(poll)
        if report in self._watches or len(self._watches) < _WATCHED_MAX:
            self._watches[report] = _Watch(session, self._loop.time() + timeout_s + _NEXT_POLL_S)
            self._schedule()

    async def poll(self, poll: WaitQueueRequest, timeout_s: float) -> WaitQueueReply:
        """Send a client's poll for its admission, and watch the client meanwhile."""
        self.watch(poll, bounded(timeout_s) + poll.wait_s)
        return await self._request(poll, timeout_s)

    async def check_now(self, timeout_s: float) -> None:
        """Probe the clients ahead of their time, and wait up to `timeout_s` until the leader has the reports."""
        if self._watches and self._loop.time() >= self._probed_at + _PROBE_S_MIN:
            self._probe()
        if self._reports:
            await asyncio.wait(list(self._reports), timeout=timeout_s)

    async def close(self) -> None:
        """Stop probing, and cancel the reports."""
        self._watches.clear()
        cancel(self._timer)
        await cancel_all(*self._reports)

    def _schedule(self) -> None:
        if self._timer is None and self._watches:
            self._timer = self._loop.call_later(_PROBE_S, self._on_timer, context=contextvars.Context())

    def _on_timer(self) -> None:
        self._timer = None
        self._probe()
        self._schedule()

    def _probe(self) -> None:
        now = self._probed_at = self._loop.time()
        self._watches = {report: it for report, it in self._watches.items() if now < it.ends_at}
        sessions = dict.fromkeys(it.session for it in self._watches.values())
        # A full queue means that the client is connected, and only slow.
        gone = {it for it in sessions if not it.listener.send(it.source, PROBE) and it.listener.gone}
        due = [report for report, it in self._watches.items() if it.session in gone]
        for report in due[: _REPORTS_MAX - len(self._reports)]:
            watch = self._watches[report] = self._watches.pop(report)  # to the end, so that each gets its turn
            self._reports.keep(start_task(self._report(report, watch), self._loop))

    async def _report(self, report: WaitQueueRequest, watch: _Watch) -> None:
        with contextlib.suppress(Error):  # the next probe repeats the report
            await self._request(report, _REPORT_TIMEOUT_S)
            # The client has reconnected meanwhile, and its new poll may have overtaken the report.
            if self._watches.get(report, watch).session is not watch.session:
                await self._request(msgspec.structs.replace(report, is_absent=False), _REPORT_TIMEOUT_S)

    async def _request(self, poll: WaitQueueRequest, timeout_s: float) -> WaitQueueReply:
        reply = await self._send(poll, timeout_s)
        if reply.met:
            self._watches.pop(_report_of(poll), None)
        return reply


def _report_of(poll: WaitQueueRequest) -> WaitQueueRequest:
    return msgspec.structs.replace(poll, wait_s=0.0, is_absent=True)
