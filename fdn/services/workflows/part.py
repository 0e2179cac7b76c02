"""Workflows as a part of a node. The part `tasks` stores and schedules them, with a runner from this folder."""

from collections.abc import Sequence

from fdn.runtime.parts.part import Part
from fdn.services.tasks.face.definition import TaskDefinition
from fdn.services.tasks.part import TasksPart
from fdn.services.workflows.runner import WorkflowRunner

__all__ = ("WorkflowsPart",)


class WorkflowsPart(Part):
    """Hands each declared workflow to the part `tasks`."""

    async def declare(self, declarations: Sequence[TaskDefinition]) -> tuple[()]:
        tasks = await self.kernel.load(TasksPart)
        for definition in declarations:
            tasks.add(definition, WorkflowRunner)
        return ()
