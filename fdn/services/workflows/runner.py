"""Runs the workflows of one name on this node: each run is a replay of the workflow's history."""

from collections.abc import Awaitable, Coroutine
from typing import Any

from fdn.errors import Denied
from fdn.scopes.context import Scope
from fdn.services.tasks.definition import TaskDefinition
from fdn.services.tasks.runner import HeldRun, RunnerHost, TaskRunner
from fdn.services.workflows.flow import Flow
from fdn.services.workflows.replay import Replay
from fdn.services.workflows.steps import StepWorkers

__all__ = ("WorkflowRunner",)


class WorkflowRunner(TaskRunner):
    """A runner whose function gets `fdn.Flow`."""

    def __init__(self, definition: TaskDefinition, host: RunnerHost) -> None:
        super().__init__(definition, host)
        self._steps = StepWorkers(definition, host)

    async def close(self) -> None:
        await super().close()
        await self._steps.close()

    def _invoke(self, run: HeldRun, scope: Scope, values: dict[str, Any], packed: bytes) -> Awaitable[Any]:
        first = Replay(self._name, run.grant, self._host.settings, lambda message: self._insist(message, Denied))

        def play(replay: Replay) -> Coroutine[Any, Any, Any]:
            def supply(kind: type) -> object:
                if kind is Flow:
                    return Flow(replay, self._definition, self._steps, supply)
                return self._supply(run, scope, kind)

            return self._call(run, values if replay is first else self._signature.read(packed), supply)

        return first.run(play)
