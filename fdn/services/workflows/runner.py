"""Runs the workflows of one name on this node: each run is a replay of the workflow's history."""

from collections.abc import Awaitable
from typing import Any

from fdn.errors import BadRequest, Denied
from fdn.scopes.context import Scope
from fdn.services.tasks.face.definition import TaskDefinition
from fdn.services.tasks.messages import ToTaskLeader
from fdn.services.tasks.values import pack_value, too_large
from fdn.services.tasks.worker.held_runs import RunInterrupted
from fdn.services.tasks.worker.runner import HeldRun, RunnerHost, TaskRunner
from fdn.services.workflows.calls import build_of
from fdn.services.workflows.flow import Flow
from fdn.services.workflows.playing import Pass
from fdn.services.workflows.replay import Replay
from fdn.services.workflows.steps import StepWorkers

__all__ = ("WorkflowRunner",)


class WorkflowRunner(TaskRunner):
    """A runner whose function gets `fdn.Flow`."""

    def __init__(self, definition: TaskDefinition, host: RunnerHost) -> None:
        super().__init__(definition, host)
        self._build = build_of(definition.function)
        self._steps = StepWorkers(definition, host)

    async def close(self) -> None:
        await super().close()
        await self._steps.close()

    def _read(self, packed: bytes) -> dict[str, Any]:
        return {}  # each pass reads its own arguments, because a misfit with a history may owe undos

    def _invoke(self, run: HeldRun, scope: Scope, values: dict[str, Any], packed: bytes) -> Awaitable[Any]:
        settings = self._host.settings

        async def play(replay: Pass) -> Any:
            def supply(kind: type) -> object:
                return replay.flow if kind is Flow else self._supply(run, scope, kind)

            replay.flow = Flow(replay, self._definition, self._steps, supply)
            try:
                arguments = self._signature.read(packed)
            except BadRequest as error:
                if replay.history.steps:
                    raise
                raise RunInterrupted(self._misfit(run.grant, error)) from None
            result = await self._call(run, arguments, supply)
            if replay.undos:  # a result that cannot be stored fails the workflow while it can still undo
                size = len(pack_value(f"the result of task {self._name}", result))
                if size > settings.value_bytes_max:
                    raise too_large(self._name, size, settings.value_bytes_max)
            return result

        def ask(message: ToTaskLeader) -> Awaitable[Any]:
            return self._insist(message, Denied)

        return Replay(self._name, run.grant, self._build, settings, ask, self._definition.limit_s).run(play)
