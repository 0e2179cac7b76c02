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
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Any, Final

import msgspec

from fdn.errors import Error
from fdn.runner.function_runner import Runner
from fdn.runner.ownership import track_task
from fdn.scopes.background import TaskSet, as_future, cancel, cancel_all, done_within, run_all, start_task, stop_task
from fdn.services.supervision.declaration import ChildFunction
from fdn.services.supervision.local_run import LocalRun
from fdn.services.supervision.messages import ChildRun, HostReport, RunEnd
from fdn.services.supervision.settings import SupervisionSettings
from fdn.values.process_hooks import ProcessHooks
from fdn.values.request_ids import first_sequence_number
from fdn.warnings.problems import Problem

__all__ = ("ChildHost",)

_log = logging.getLogger(__name__)
_RETRY_S: Final = 0.5
_DRAINED: Final = "its node has drained"
_decode_reply: Final = msgspec.msgpack.Decoder(dict[int, ChildRun] | None).decode


class ChildHost:
    """Runs children on the user's loop, or in worker processes.

    Args:
        generation: Returns the node's generation, which rises with each restart.
        started_at: The node's start time, from which the reports are numbered.
        send_request: Sends a message to the leader, with a timeout in seconds.
        is_leaving: Returns whether the node drains or stops.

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
        is_leaving: Callable[[], bool],
    ) -> None:
        self._is_leaving = is_leaving
        self._runner = runner
        self._generation, self._settings, self._injected, self._send_request = (
            generation,
            settings,
            injected,
            send_request,
        )
        self.functions: dict[str, ChildFunction] = {}
        self._numbers = itertools.count(first_sequence_number(started_at))
        self._runs: dict[int, LocalRun] = {}  # by run number
        self._waiters: dict[int, asyncio.Task[None]] = {}  # by run number: the task that records the run's end
        self._stragglers: dict[asyncio.Future[Any], str] = {}  # the child's path, by each task or thread that goes on
        self._closers = TaskSet("fdn-child-clean-up")
        self._hooks = ProcessHooks()
        self._ended: dict[int, RunEnd] = {}  # kept until the leader has acknowledged them
        self._changed = asyncio.Event()
        self._is_draining = False
        self._reconciler: asyncio.Task[None] | None = None

    def __len__(self) -> int:
        return len(self._runs)

    def start(self) -> None:
        """Start the reconciliation loop, unless it is running."""
        if self._reconciler is None:
            self._reconciler = start_task(self._reconcile(), name="fdn-children", context=contextvars.Context())

    async def drain(self, in_order_s: float) -> None:
        """Stop each tree's children in reverse order, so that their supervisors start them elsewhere.

        After `in_order_s`, the remaining children stop together.
        """
        self._is_draining = True
        self._changed.set()
        trees: dict[str, list[int]] = {}
        for number, run in self._runs.items():
            trees.setdefault(run.wanted.path.partition("/")[0], []).append(number)
        await done_within(in_order_s, run_all(map(self._stop_in_order, trees.values())))
        await self._stop([*self._runs], _DRAINED)

    async def leave(self) -> None:
        """Report the ended runs that the leader has not acknowledged, in one attempt."""
        if self._ended:
            with contextlib.suppress(Error):
                await self._send_request(msgspec.msgpack.encode(self._report(0.0)), 1.0)

    async def close(self) -> None:
        """Stop the reconciliation loop and the children."""
        try:
            await stop_task(self._reconciler)
            await self._stop([*self._runs], "its node has stopped")
        finally:
            for run in self._runs.values():
                run.abort()
            cancel(*self._waiters.values(), *self._closers)
            self._hooks.release()

    def problems(self, node: str) -> Iterator[Problem]:
        """Report each child whose code still runs after the end of its run."""
        for path in sorted({*self._stragglers.values()}):
            yield Problem(
                kind="child_not_stopped",
                subject=f"{path}@{node}",
                sentence=f"an ended run of the child {path} goes on at {node}",
                reason="it ignores its cancellation, or has a thread; let it end, or declare it with isolated=True",
                look=f"fdn debug stacks {node}",
                node=node,
            )

    async def _reconcile(self) -> None:
        """Report to the leader and apply its reply, until cancelled."""
        timeout_s, failures, now = self._settings.silence_s / 2, 0, asyncio.get_running_loop().time
        replied_at = now()
        while True:
            self._changed.clear()
            # A new leader begins the wait anew, which may outlast the timeout. So a retry asks for a reply at once.
            report = self._report(0.0 if failures else timeout_s / 2)
            try:
                wanted = await self._exchange(report, timeout_s)
            except Error as error:
                failures += 1  # a single failure may come from a pause of this node
                if failures > 1 and now() - replied_at >= self._settings.silence_s and self._runs:
                    _log.error("this node stops its children, because their supervisors are out of reach: %s", error)
                    await self._stop([*self._runs], "its node has lost contact with the cluster")
                await asyncio.sleep(_RETRY_S)
                continue
            if wanted is not None:
                failures, replied_at = 0, now()
                for number, run in sorted(self._runs.items()):
                    if number in wanted:
                        run.wanted = wanted[number]
                    elif number not in report.stopping:
                        run.stop(RunEnd("stopped", "its supervisor has stopped it"))
                for number in sorted(wanted.keys() - self._runs.keys() - self._ended.keys()):
                    self._begin(number, wanted[number])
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
        stopping = frozenset(number for number, run in self._runs.items() if run.is_in_transition)
        number = next(self._numbers)
        # A report with ended runs asks for a reply at once, which acknowledges them.
        running, wait_s = frozenset(self._runs) - stopping, 0.0 if self._ended else wait_s
        return HostReport(self._generation(), number, running, stopping, dict(self._ended), self._is_draining, wait_s)

    def _begin(self, number: int, wanted: ChildRun) -> None:
        if not self._is_draining:
            self._hooks.release()  # the program may have set another factory since the last run
            self._hooks.wrap_task_factory(asyncio.get_running_loop(), track_task)
            self._runs[number] = LocalRun(
                number,
                wanted,
                self.functions,
                self._injected,
                self._settings,
                self._runner,
                self._changed.set,
                self._is_leaving,
            )
            self._waiters[number] = start_task(self._record_end(number), context=contextvars.Context())

    async def _record_end(self, number: int) -> None:
        """Wait for a run, and keep its end for the next report."""
        run = self._runs[number]
        self._ended[number] = await run.wait(self._closers)
        del self._runs[number], self._waiters[number]
        self._changed.set()
        for straggler in run.stragglers:
            self._stragglers[straggler] = run.wanted.path
            straggler.add_done_callback(self._stragglers.pop)

    async def _stop_in_order(self, numbers: list[int]) -> None:
        """Stop runs of one tree, the last child first. The copies of one child stop together."""
        positions = {number: self._runs[number].wanted.position for number in numbers if number in self._runs}
        for _, copies in itertools.groupby(sorted(positions, key=positions.__getitem__, reverse=True), positions.get):
            await self._stop([*copies], _DRAINED)

    async def _stop(self, numbers: list[int], reason: str) -> None:
        """Stop runs together, and wait for their ends. They count as lost."""
        numbers = [number for number in numbers if number in self._runs]
        for number in reversed(numbers):
            self._runs[number].stop(RunEnd("lost", reason))
        if numbers:
            await asyncio.wait([self._waiters[number] for number in numbers])
