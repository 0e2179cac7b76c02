"""The task runner for one workflow name on this node. Each run resumes a cached pass, or starts a replay.

A *run* lasts from the leader's grant until the workflow ends or waits. A *pass* is one execution of the workflow's
function from its start. A waiting pass may stay *loaded* in the node's cache, and so span several runs.
"""

import asyncio
import contextlib
import contextvars
import weakref
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, Denied, Error
from fdn.runner.function_runner import Runner
from fdn.scopes.context import Scope
from fdn.services.tasks.decisions.workflow_lifecycle import WORKFLOW_BUILD
from fdn.services.tasks.face.definition import TaskDefinition
from fdn.services.tasks.messages import RecordRuns, RecordSteps, RunReport, TaskGrant, ToTaskLeader
from fdn.services.tasks.requests import STEP_BYTES_MAX
from fdn.services.tasks.value_encoding import outline_of, too_large
from fdn.services.tasks.worker.run_state import RunInterrupted
from fdn.services.tasks.worker.task_runner import HeldRun, RunnerHost, TaskRunner
from fdn.services.workflows.call_identity import build_of
from fdn.services.workflows.flow import Flow
from fdn.services.workflows.replay import Replay
from fdn.services.workflows.steps import StepWorkers
from fdn.services.workflows.workflow_cache import FlowCache
from fdn.services.workflows.workflow_pass import WorkflowPass

__all__ = ("WorkflowRunner",)

_UNLOAD_S: Final = 0.5
_caches: "weakref.WeakKeyDictionary[Runner, FlowCache]" = weakref.WeakKeyDictionary()  # one for each node
_STEPS_MAX: Final = 128  # in one request
_RESULT_BYTES_MAX: Final = 4096  # a step with a larger result is sent alone
_REQUEST_TIMEOUT_S: Final = 10.0
_Batch = list[tuple[RecordSteps, "asyncio.Future[Any]"]]


class StepBatcher:
    """Batches the `RecordSteps` of one workflow name and one loop iteration into `RecordRuns` requests.

    A batch is sent once, without retries. If it brings no result for a message, the caller must send that message
    alone.
    """

    def __init__(
        self,
        send_request: Callable[[ToTaskLeader, float], Awaitable[bytes]],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        self._send_request = send_request
        self._spawn = spawn
        self._loop = asyncio.get_running_loop()
        self._open: _Batch = []

    def add(self, message: RecordSteps) -> "asyncio.Future[Any] | None":
        """Add a message to the open batch, or return None if the message must be sent alone.

        The future's result is the stored entries, or None if the batch has brought no result for the message.
        """
        if len(message.steps) != 1 or message.children:
            return None
        if (
            message.steps[0].has_undo
            or message.steps[0].outlasts_cancellation
            or len(message.steps[0].packed) > _RESULT_BYTES_MAX
        ):
            return None  # sent alone, so that even a stopping node stores a step that has an undo
        if not 0 < len(self._open) < _STEPS_MAX:
            self._open = []
            self._spawn(self._send(self._open))
        self._open.append((message, reply := self._loop.create_future()))
        return reply

    async def _send(self, batch: _Batch) -> None:
        if self._open is batch:
            self._open = []
        replies: list[Any] = [None] * len(batch)
        try:
            request = RecordRuns(batch[0][0].name, [message for message, _ in batch])
            with contextlib.suppress(Error):
                replies = msgspec.msgpack.decode(await self._send_request(request, _REQUEST_TIMEOUT_S)) or replies
        finally:
            for (_, future), reply in zip(batch, replies, strict=True):
                if not future.done():
                    future.set_result(reply)


class WorkflowRunner(TaskRunner):
    """A `TaskRunner` that runs its function through a `Replay`, and supplies it with `fdn.Flow`."""

    def __init__(self, definition: TaskDefinition, host: RunnerHost) -> None:
        super().__init__(definition, host)
        self._code_build = build_of(definition.function)
        self._build = WORKFLOW_BUILD + self._code_build
        self._steps = StepWorkers(definition, host)
        self._batcher = StepBatcher(host.send_request, self._background.spawn)
        self._cache = _caches.setdefault(host.runner, FlowCache(host.settings))

    async def close(self) -> None:
        await super().close()
        await self._cache.clear(self._name, _UNLOAD_S)
        await self._steps.close()

    def _on_progress(self, run: HeldRun, done: float, total: float | None, message: str) -> None:
        # Use an empty context, so that the progress timer does not count as one of the workflow's timers.
        contextvars.Context().run(super()._on_progress, run, done, total, message)

    def _read(self, packed: bytes, grant: TaskGrant) -> dict[str, Any]:
        # Each pass decodes its own arguments. Even if they are invalid, the workflow's history may owe undos.
        return {}

    async def _keep_validated(self, packed: bytes, grant: TaskGrant) -> None:
        """Restart with the validators' results as the stored arguments, so that each replay gets the same ones."""
        report = RunReport(grant.token, "restarted", packed, parameters=grant.parameters)
        if len(packed) > STEP_BYTES_MAX:
            report.file = await self._upload(packed)
            report.packed = outline_of(packed)
        raise RunInterrupted(report)

    async def _invoke(self, run: HeldRun, scope: Scope, values: dict[str, Any], packed: bytes) -> Any:
        settings = self._host.settings

        async def play(replay: WorkflowPass) -> Any:
            def supply(kind: type) -> object:
                return replay.flow if kind is Flow else self._supply(run, scope, kind)

            replay.bind(
                Flow(replay, self._definition, self._steps, supply, run.grant.is_constrained, self._host.may_note)
            )
            try:
                arguments = self._signature.read_stored(packed, run.grant.parameters)
            except BadRequest as error:
                if replay.history.steps:
                    await replay.park(error.message, error.hint, is_mismatch=True)
                raise RunInterrupted(self._mismatch_report(run.grant, error)) from None
            result = await self._call(run, arguments, supply)
            # Encode now, before another branch mutates the result, and while a failure can still run the undos.
            stored = self._signature.pack_result(result, self._host.may_note)
            if len(stored) > settings.value_bytes_max:
                raise too_large(self._name, len(stored), settings.value_bytes_max)
            return msgspec.Raw(stored)

        replay = await self._resume_cached(run)
        replay = replay or Replay(
            self._name,
            run.grant,
            self._code_build,
            settings,
            self._send_request,
            self._host.may_store_timers,
            self._definition.limit_s,
        )
        try:
            return await replay.run(play, lambda: self._is_leaving or self._is_closed, self._host.begins_steps)
        finally:
            # Cache the pass, unless the node drains, a step's thread still runs, or the run follows a crash.
            if replay.is_loaded and self._takes_more and run.holding.blocked is None and run.probation is None:
                self._cache.put(replay, run)
            elif replay.is_loaded:
                await replay.unload()

    async def _send_request(self, message: ToTaskLeader) -> Any:
        """Send a message to the leader, in a batch if possible. Otherwise send it alone, and retry until the reply."""
        batched = self._batcher.add(message) if isinstance(message, RecordSteps) and self.held > 1 else None
        return (batched and await batched) or await self._request_with_retry(message, Denied)

    async def _resume_cached(self, run: HeldRun) -> Replay | None:
        """Return the cached pass of a run's workflow, if that pass can continue. Unload a pass that cannot."""
        if (loaded := self._cache.take((self._name, run.grant.id))) is None:
            return None
        can_resume = False
        try:
            can_resume = run.probation is None and await loaded.replay.resume(run.grant)
        finally:
            if not can_resume:
                await loaded.replay.unload()
        if not can_resume:
            return None
        # The workflow's code still references the previous run's slot holding and context, so the new run takes them
        # over.
        run.holding.give_back(self._slots)
        run.holding = loaded.run.holding
        run.holding.take_now(self._slots)
        if (context := loaded.run.context) is not None:
            vars(context).update(vars(self._new_context(run)))
            run.context = context
        return loaded.replay
