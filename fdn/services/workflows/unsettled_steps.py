"""Tracking of the steps with `undo=` whose effect may exist although the history does not account for it.

Such a step is *unsettled* from just before its start until its outcome is stored. Each record of a run carries the
unsettled steps, as a write-ahead log. So the leader can name a step even if the step's node has died.
Storing that start costs each step with `undo=` one more commit.

A step is *abandoned* if its branch is cancelled before the code gets the result, as in a lost race. It may finish
within `GRACE_S`, and is then undone while the workflow goes on.
"""

import asyncio
import contextvars
import logging
from collections.abc import Iterable, Mapping
from typing import Final

from fdn.errors import DeadlineExceeded, from_wire
from fdn.messages.payloads import PLAIN
from fdn.services.tasks.records import UNDO, StepRow
from fdn.services.workflows.call_identity import Call
from fdn.services.workflows.steps import GRACE_S, interrupt_step

__all__ = ("UnsettledSteps",)

_KEYS_MAX: Final = 100  # each record rewrites the keys, so further steps are listed once for each name
_log = logging.getLogger(__name__)


class UnsettledSteps:
    """The unsettled steps of one pass. Each mapping has step names by entry key.

    Args:
        title: The workflow's name and id, for the log.

    Attributes:
        announced: The steps that may start, and whose function has not been called.
        begun: The steps whose function this run or an earlier run has called. A failed undo is listed too.
        running: The keys of the steps whose function is running.
        abandoned: The abandoned calls whose undo has not started, by key.
    """

    def __init__(self, title: str) -> None:
        self._title = title
        self.announced: dict[str, str] = {}
        self.begun: dict[str, str] = {}
        self.running: set[str] = set()
        self.abandoned: dict[str, Call] = {}
        self._blocked: set[str] = set()  # the keys of the steps whose thread has outlived an attempt
        self._sent: dict[str, str] = {}
        self._is_confirmed = True

    def load(self, stored: Mapping[str, str]) -> None:
        """Take over the unsettled steps of earlier runs."""
        self.begun = dict(stored)
        self._sent = dict(stored)

    def on_start(self, step: StepRow) -> None:
        """Record that a step's function is being called."""
        self.announced.pop(step.key, None)
        self.begun[step.key] = step.name
        self.running.add(step.key)

    def on_blocked(self, step: StepRow) -> None:
        """Record that a thread outlives a step's attempt, so that the effect may come at any time."""
        self.begun[step.key] = step.name
        self._blocked.add(step.key)

    def on_workflow_failure(self, causes: Iterable[StepRow | None]) -> None:
        """Unsettle each step with an undo whose timeout fails the workflow, because no code has handled it."""
        for step in causes:
            if step and step.has_undo and (step.kind, step.state) == ("step", "failed") and _is_timeout(step):
                self.begun[step.key] = step.name

    def on_failure(self, step: StepRow, *, is_cancelled: bool) -> None:
        """Settle a step that has raised. A timeout leaves the effect unknown, unless the workflow's code gets it."""
        if step.key not in self._blocked and not (_is_timeout(step) and (is_cancelled or step.state == "waiting")):
            self.begun.pop(step.key, None)

    def interrupt_later(self, task: "asyncio.Task[str]", step: StepRow) -> None:
        """Cancel a running step after the grace period."""

        def interrupt() -> None:
            if not task.cancelling() and interrupt_step(task):
                text = "workflow %s interrupts its cancelled step %s after %g s; the step's effect may remain"
                _log.warning(text, self._title, step.name, GRACE_S)

        # In an empty context, the timer does not count as one of the workflow's timers.
        context = contextvars.Context()
        timer = context.run(lambda: task.get_loop().call_later(GRACE_S, interrupt))
        task.add_done_callback(lambda _: timer.cancel(), context=context)

    def for_record(self, steps: Mapping[str, StepRow]) -> dict[str, str]:
        """Return the value of `RecordSteps.unsettled`. Call `confirm` after the leader's reply."""
        if self.begun or self.announced or self._sent:
            self._sent = self._listed(steps)
            self._is_confirmed = False
        return self._sent

    def confirm(self) -> None:
        """Record that the leader has the last result of `for_record`."""
        self._is_confirmed = True

    def needs_record(self, steps: Mapping[str, StepRow]) -> bool:
        """Return whether the leader would name other steps than this pass does. It ignores the succeeded ones."""
        if not self._is_confirmed:
            return True
        if not (self.begun or self.announced or self._sent):
            return False
        return not all(_has_succeeded(steps, key) for key in self._sent.keys() ^ self._listed(steps).keys())

    def _listed(self, steps: Mapping[str, StepRow]) -> dict[str, str]:
        # A succeeded step stays while its undo is due, so that a later run takes that undo over.
        self.begun = {
            key: name
            for key, name in self.begun.items()
            if not _has_succeeded(steps, key) or key in self.abandoned or UNDO + key in self.running
        }
        listed = [*(self.begun | self.announced).items()]
        further = {name: key for key, name in listed[_KEYS_MAX:]}
        return dict(listed[:_KEYS_MAX]) | {key: name for name, key in further.items()}


def _is_timeout(step: StepRow) -> bool:
    return isinstance(from_wire(PLAIN.decode(step.packed)), DeadlineExceeded)


def _has_succeeded(steps: Mapping[str, StepRow], key: str) -> bool:
    return key in steps and steps[key].state == "succeeded"
