"""The part `workflows`. The part `tasks` stores and schedules workflows, and runs them with `WorkflowRunner`."""

from collections.abc import Sequence

from fdn.runtime.parts.part import Part
from fdn.services.tasks.face.definition import TaskDefinition
from fdn.services.tasks.part import TasksPart
from fdn.services.workflows.workflow_runner import WorkflowRunner

__all__ = ("WorkflowsPart",)


class WorkflowsPart(Part):
    """Registers each declared workflow with the part `tasks`."""

    async def declare(self, declarations: Sequence[TaskDefinition]) -> tuple[()]:
        tasks = await self.kernel.load(TasksPart)
        for definition in declarations:
            tasks.add(definition, WorkflowRunner)
        return ()
