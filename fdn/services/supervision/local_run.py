"""One run of a child on this node, from its first line to the end of what it has started."""

import asyncio
import contextlib
import contextvars
import logging
from collections.abc import Callable, Mapping
from typing import Any, Final

from fdn.errors import WorkerDied
from fdn.messages.interceptors import FunctionRun
from fdn.messages.payloads import is_async_handler
from fdn.runner.function_executor import FunctionExecutor
from fdn.runner.function_runner import Runner
from fdn.scopes.background import TaskSet, cancel, settle, start_task
from fdn.scopes.context import Scope, scope_var
from fdn.scopes.process_exits import ends_task
from fdn.services.supervision.declaration import ChildContext, ChildFunction
from fdn.services.supervision.messages import ChildRun, RunEnd
from fdn.services.supervision.run_owner import RunOwner
from fdn.services.supervision.settings import SupervisionSettings
from fdn.services.supervision.worker_lease import WorkerLease
from fdn.values.exception_reports import log_failure, summary_of

__all__ = ("LocalRun",)

_log = logging.getLogger(__name__)
_REASON_MAX: Final = 300
_START_S_MAX: Final = 10.0  # a child whose worker process takes longer counts as started, so that it can be stopped
_CLOSE_S_MIN: Final = 0.5  # the time for what a child has started, if the child has used up `stop_timeout_s`
_RETURNED: Final = RunEnd("returned", "it has returned")


class LocalRun:
    """Runs a child's function once, on the user's loop or in a worker process.

    Args:
        on_start: Called when a worker process has reached the function.
        is_leaving: Returns whether the node drains or stops.

    Attributes:
        wanted: The leader's last description of the run.
        stragglers: The tasks and threads that the run has stopped waiting for.
    """

    def __init__(
        self,
        number: int,
        wanted: ChildRun,
        functions: Mapping[str, ChildFunction],
        injected: Mapping[type, object],
        settings: SupervisionSettings,
        runner: Runner,
        on_start: Callable[[], None],
        is_leaving: Callable[[], bool],
    ) -> None:
        self.wanted = wanted
        self._is_starting = False
        self._stop_end: RunEnd | None = None
        self.stragglers: set[asyncio.Future[Any]] = set()
        self._owner = RunOwner(wanted.path, is_leaving)
        self._settings = settings
        self._runner = runner
        self._on_start = on_start
        self._loop = asyncio.get_running_loop()
        self._end = RunEnd("raised", "its task was cancelled")
        self._ending: asyncio.Future[None] = self._loop.create_future()
        self._interrupt_worker: Callable[[], None] | None = None
        work = self._call(functions, injected, ChildContext(wanted.path, wanted.index, number), wanted)
        self._task = self._owner.main = start_task(work, name=f"fdn-child-{wanted.path}", context=contextvars.Context())
        self._task.add_done_callback(self._on_task_done)

    @property
    def is_in_transition(self) -> bool:
        """Whether the run waits for its worker process, or is ending."""
        return self._is_starting or self._ending.done()

    def stop(self, end: RunEnd) -> None:
        """Tell the child to stop. Unless it has already ended, the run then ends as `end`."""
        if not self._ending.done():
            self._stop_end = end
            self._ending.set_result(None)
            (self._interrupt_worker or self._task.cancel)()

    def abort(self) -> None:
        """Cancel the child and its tasks again. This kills a worker process."""
        cancel(self._task, *self._owner.tasks())

    async def wait(self, closers: TaskSet) -> RunEnd:
        """Wait for the child's end or stop, end what it has started, and return how the run has ended.

        The stop and that clean-up share `supervision.stop_timeout_s`. `closers` keeps a clean-up that takes longer.
        """
        await asyncio.wait([self._ending])
        ends_at = self._loop.time() + self._settings.stop_timeout_s
        if not self._task.done():
            await asyncio.wait([self._task], timeout=self._settings.stop_timeout_s)
        if not self._task.done():
            _log.error("%s goes on after its cancellation", self._task.get_name())
            self.abort()
        end = self._stop_end or self._end
        left_s = max(ends_at - self._loop.time(), _CLOSE_S_MIN)
        closer = closers.spawn(self._owner.end(left_s))
        if not (await asyncio.wait([closer], timeout=left_s))[0]:
            self._owner.cancel_tasks()
            await asyncio.wait([closer], timeout=_CLOSE_S_MIN)  # the cancelled tasks and handlers unwind
        # Neither a child that has returned nor a node that leaves waits for threads.
        threads = [call.ended for call in self._owner.threads] if end.kind in ("raised", "stopped") else []
        if threads:
            await asyncio.wait(threads, timeout=max(ends_at - self._loop.time(), _CLOSE_S_MIN))
        self.stragglers = {it for it in (closer, *threads) if not it.done()}
        self._owner.release_after([closer, *(call.ended for call in self._owner.threads)])
        return end

    def _on_task_done(self, task: "asyncio.Task[None]") -> None:
        if not task.cancelled():
            task.exception()  # `_call` has logged it
        settle(self._ending)

    async def _call(
        self,
        functions: Mapping[str, ChildFunction],
        injected: Mapping[type, object],
        context: ChildContext,
        wanted: ChildRun,
    ) -> None:
        """Call the child's function, and record how it has ended.

        The task ends with an exception if the function fails, so that a subscription fails the event that it was at.
        """
        try:
            declared = functions[wanted.function]
            arguments = declared.arguments(wanted.arguments) | declared.injected_arguments(injected, context)
            if wanted.headers:
                scope_var.set(Scope(headers=wanted.headers))
            run = FunctionRun("child", declared.name, wanted.path)
            if declared.is_isolated:
                self._end = await self._call_in_process(declared, run, arguments)
            else:
                self._owner.enter()
                executor = FunctionExecutor(self._runner, declared.name, function=declared.function)
                await executor.run(run, declared.function, (), arguments)
                self._end = _RETURNED
        except BaseException as error:
            if ends_task(error):
                raise
            if isinstance(error, SystemExit) and error.code in (None, 0):
                self._end = _RETURNED
                return
            reason = summary_of(error)[:_REASON_MAX]
            self._end = RunEnd("raised", reason.encode(errors="replace").decode())  # a report must be UTF-8
            log_failure(_log, error, "the child %s failed", wanted.path, child=wanted.path)
            if isinstance(error, Exception):
                raise
            raise RuntimeError(self._end.reason) from error  # a `SystemExit` would end the loop

    async def _call_in_process(self, declared: ChildFunction, run: FunctionRun, arguments: dict[str, Any]) -> RunEnd:
        # Imported late, because only an isolated child needs worker processes.
        from fdn.services.supervision.isolated_child import ChildInterruptedError, IsolatedChild
        from fdn.workers.worker_process import Callback

        def on_start() -> None:
            assert executor.pool is not None
            self._interrupt_worker = executor.pool.interrupt
            self._count_as_started()

        # The lease ends the worker process if this node freezes.
        with contextlib.closing(WorkerLease(declared.function, self._settings.silence_s)) as lease:
            function = IsolatedChild(lease.function, Callback(on_start), is_async=is_async_handler(declared.function))
            executor = FunctionExecutor(self._runner, declared.name, pool={"processes": 1}, function=function)
            self._is_starting = True
            timer = self._loop.call_later(_START_S_MAX, self._count_as_started)
            try:
                await executor.run(run, function, (), arguments)
            except ChildInterruptedError:
                if self._stop_end is None:
                    raise
            except WorkerDied:
                if not lease.has_lapsed:
                    raise
                return RunEnd("lost", "its node was frozen")
            finally:
                timer.cancel()
                await executor.close()
        return _RETURNED

    def _count_as_started(self) -> None:
        self._is_starting = False
        self._on_start()
