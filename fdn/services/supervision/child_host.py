"""The host of one node's supervised children: a reconciliation loop against the leader of the trees.

The node reports all its runs in a long poll. The leader replies with the runs that the node should have, and the node
starts and stops runs to match. Both messages carry the full state, so a lost one or a new leader needs no recovery.

A node that cannot reach the leader for `supervision.silence_s` stops its children, because the cluster may already have
replaced them.
"""

import asyncio
import contextlib
import contextvars
import itertools
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

import msgspec

from fdn.errors import Error, WorkerDied
from fdn.messages.interceptors import FunctionRun
from fdn.runner.function_executor import FunctionExecutor
from fdn.runner.function_runner import Runner
from fdn.runtime.diagnostics.redaction import redacted
from fdn.scopes.background import as_future, cancel_all, start_task, stop_task
from fdn.scopes.context import Scope, scope_var
from fdn.scopes.process_exits import ends_task
from fdn.services.supervision.declaration import ChildContext, ChildFunction
from fdn.services.supervision.messages import ChildRun, HostReport, RunEnd
from fdn.services.supervision.settings import SupervisionSettings
from fdn.services.supervision.worker_lease import WorkerLease
from fdn.values.exception_reports import log_failure, message_of
from fdn.values.request_ids import first_sequence_number

__all__ = ("ChildHost",)

_log = logging.getLogger("fdn.services.supervision.host")
_REASON_MAX: Final = 300
_RETRY_S: Final = 0.5
_decode_reply: Final = msgspec.msgpack.Decoder(dict[int, ChildRun] | None).decode


class ChildHost:
    """Runs children on the user's loop, or in worker processes.

    Args:
        generation: Returns the node's generation, which rises with each restart.
        started_at: The node's start time, from which the reports are numbered.
        send_request: Sends a message to the leader, with a timeout in seconds.

    Attributes:
        functions: The registered functions, by name.
    """

    def __init__(
        self,
        generation: Callable[[], int],
        started_at: float,
        settings: SupervisionSettings,
        injected: Mapping[type, object],
        send_request: Callable[[bytes, float], Awaitable[bytes]],
        runner: Runner,
    ) -> None:
        self._runner = runner
        self._generation, self._settings, self._injected, self._send_request = (
            generation,
            settings,
            injected,
            send_request,
        )
        self.functions: dict[str, ChildFunction] = {}
        self._numbers = itertools.count(first_sequence_number(started_at))
        self._tasks: dict[int, asyncio.Task[None]] = {}  # by run number
        # the cancelled runs: the end to report, and the timer that gives up waiting
        self._stopping: dict[int, tuple[RunEnd, asyncio.TimerHandle]] = {}
        self._ended: dict[int, RunEnd] = {}  # kept until the leader has acknowledged them
        self._changed = asyncio.Event()
        self._is_draining = False
        self._reconciler: asyncio.Task[None] | None = None

    def __len__(self) -> int:
        return len(self._tasks)

    def start(self) -> None:
        """Start the reconciliation loop, unless it is running."""
        if self._reconciler is None:
            self._reconciler = start_task(self._reconcile(), name="fdn-children", context=contextvars.Context())

    async def drain(self) -> None:
        """Stop the children, so that their supervisors start them elsewhere."""
        self._is_draining = True
        self._changed.set()
        await self._stop_all("its node has drained")

    async def leave(self) -> None:
        """Report the ended runs that the leader has not acknowledged, in one attempt."""
        if self._ended:
            with contextlib.suppress(Error):
                await self._send_request(msgspec.msgpack.encode(self._report(0.0)), 1.0)

    async def close(self) -> None:
        """Stop the reconciliation loop and the children."""
        await stop_task(self._reconciler)
        await self._stop_all("its node has stopped")

    async def _reconcile(self) -> None:
        """Report to the leader and apply its reply, until cancelled."""
        timeout_s, failures, now = self._settings.silence_s / 2, 0, asyncio.get_running_loop().time
        replied_at = now()
        while True:
            self._changed.clear()
            report = self._report(timeout_s / 2)
            try:
                wanted = await self._exchange(report, timeout_s)
            except Error as error:
                failures += 1  # a single failure may come from a pause of this node
                if failures > 1 and now() - replied_at >= self._settings.silence_s and self._tasks:
                    _log.error("this node stops its children, because their supervisors are out of reach: %s", error)
                    await self._stop_all("its node has lost contact with the cluster")
                await asyncio.sleep(_RETRY_S)
                continue
            if wanted is not None:
                failures, replied_at = 0, now()
                for run in sorted(self._tasks.keys() - wanted.keys()):
                    self._stop(run, RunEnd("stopped", "its supervisor has stopped it"))
                for run in sorted(wanted.keys() - self._tasks.keys() - self._ended.keys()):
                    self._begin(run, wanted[run])
                self._ended = {run: end for run, end in self._ended.items() if run not in report.ended}
                await asyncio.sleep(0)  # a run counts as started after its first step

    async def _exchange(self, report: HostReport, timeout_s: float) -> dict[int, ChildRun] | None:
        """Send a report, and return the wanted runs. Return None as soon as this node has a change to report."""
        request = as_future(self._send_request(msgspec.msgpack.encode(report), timeout_s))
        changed: asyncio.Future[Any] = as_future(self._changed.wait())
        try:
            await asyncio.wait([request, changed], return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel_all(request, changed)
        return None if request.cancelled() else _decode_reply(request.result())

    def _report(self, wait_s: float) -> HostReport:
        """Return the next report. `wait_s` is how long the leader may hold its reply while nothing changes."""
        stopping, number = frozenset(self._stopping), next(self._numbers)
        # A report with ended runs asks for a reply at once, which acknowledges them.
        running, wait_s = frozenset(self._tasks) - stopping, 0.0 if self._ended else wait_s
        return HostReport(self._generation(), number, running, stopping, dict(self._ended), self._is_draining, wait_s)

    def _begin(self, run: int, wanted: ChildRun) -> None:
        if not self._is_draining:
            name = f"fdn-child-{wanted.path}"
            self._tasks[run] = start_task(self._run(run, wanted), name=name, context=contextvars.Context())
            # Only a run's first end counts, so this applies only if `_run` has recorded none.
            self._tasks[run].add_done_callback(lambda _: self._end(run, RunEnd("raised", "its task was cancelled")))

    async def _run(self, run: int, wanted: ChildRun) -> None:
        """Run a child's function, and record how the run has ended."""
        try:
            declared = self.functions[wanted.function]
            injected = declared.injected_arguments(self._injected, ChildContext(wanted.path, wanted.index, run))
            arguments = declared.arguments(wanted.arguments) | injected
            if wanted.headers:
                scope_var.set(Scope(headers=wanted.headers))
            # The lease ends an isolated child's worker process if this node freezes.
            lease = WorkerLease(declared.function, self._settings.silence_s) if declared.is_isolated else None
            function, pool = (lease.function, {"processes": 1}) if lease else (declared.function, None)
            executor = FunctionExecutor(self._runner, declared.name, pool=pool, function=function)
            try:
                await executor.run(FunctionRun("child", declared.name, wanted.path), function, (), arguments)
            except WorkerDied:
                if lease is None or not lease.has_lapsed:
                    raise
                self._end(run, RunEnd("lost", "its node was frozen"))
            finally:
                if lease is not None:
                    lease.close()
                await executor.close()
        except BaseException as error:
            if ends_task(error):
                raise
            reason = redacted(f"{type(error).__name__}: {message_of(error)}")[:_REASON_MAX]
            self._end(run, RunEnd("raised", reason.encode(errors="replace").decode()))  # a report must be UTF-8
            log_failure(_log, error, "the child %s failed", wanted.path, child=wanted.path)
        else:
            self._end(run, RunEnd("returned", "it has returned"))

    def _stop(self, run: int, end: RunEnd) -> None:
        """Cancel a run, which then ends as `end`. Stop waiting for it after `supervision.stop_timeout_s`."""

        def give_up() -> None:
            _log.error("%s goes on after its cancellation", task.get_name())
            task.cancel()
            self._end(run, end)

        if run not in self._stopping:
            task = self._tasks[run]
            self._stopping[run] = end, asyncio.get_running_loop().call_later(self._settings.stop_timeout_s, give_up)
            task.cancel()

    async def _stop_all(self, reason: str) -> None:
        for run in reversed([*self._tasks]):
            self._stop(run, RunEnd("lost", reason))
        if tasks := [*self._tasks.values()]:
            await asyncio.wait(tasks, timeout=self._settings.stop_timeout_s)

    def _end(self, run: int, end: RunEnd) -> None:
        """Record the first end of a run for the next report. A run that was being stopped keeps the stop's reason."""
        if self._tasks.pop(run, None) is not None:
            if run in self._stopping:
                end, timer = self._stopping.pop(run)
                timer.cancel()
            self._ended[run] = end
            self._changed.set()
