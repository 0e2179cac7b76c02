"""Reporting of warnings about a workflow's code, to this node's log and to the workflow's own record.

The leader gets the warnings in a message of their own, and not with the steps. Some arise while a workflow is being
unloaded, when the node has no grant for it.
"""

from collections.abc import Callable

from fdn.services.tasks.messages import ReportWorkflowNote
from fdn.services.tasks.records import WorkflowRow
from fdn.warnings import WarningKind
from fdn.warnings.log import WarningLog
from fdn.warnings.work import STEP_SKIPPED

__all__ = ("FlowWarningReporter",)


class FlowWarningReporter:
    """Reports the warnings of one workflow name. `send` sends a message to the leader in the background."""

    def __init__(self, name: str, log: WarningLog, send: Callable[[ReportWorkflowNote], object]) -> None:
        self._name = name
        self._log = log
        self._send = send

    def warn(self, workflow_id: str, head: WorkflowRow, kind: WarningKind, part: str, detail: str) -> None:
        """Report a warning about a part of a workflow, such as `step pack`.

        An empty `part` means the whole workflow.
        """
        place = f"{part} of workflow {self._name}" if part else f"workflow {self._name}"
        self._log.warn(kind, place, detail)
        text = kind.line(f"{part}: {detail}" if part else detail)
        if self._log.is_on(kind) and head.add_warning(text):
            self._send(ReportWorkflowNote(self._name, workflow_id, warning=text))

    def note_cleanup(self, workflow_id: str, token: int, step: str) -> None:
        """Report to the leader the clean-up step that a cancellation would skip.

        The leader needs it for its warning, because it cancels a workflow without undos by itself, without a run.
        """
        if self._log.is_on(STEP_SKIPPED):
            self._send(ReportWorkflowNote(self._name, workflow_id, cleanup=step, token=token))
