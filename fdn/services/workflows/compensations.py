"""The undos of a failed or cancelled workflow: which steps owe one, and in which order they run.

Undos are the compensations of the saga pattern. They run in the reverse order of their steps.
"""

from collections.abc import Container
from typing import Final

from fdn.services.tasks.records import BEFORE, StepRow, owed_undos
from fdn.services.workflows.call_identity import Call, function_of
from fdn.services.workflows.change_review import RESTORE_HINT
from fdn.services.workflows.history_cursor import FlowCursor
from fdn.services.workflows.rehearsal import Rehearsal
from fdn.services.workflows.steps import define_step
from fdn.services.workflows.workflow_pass import Body, Undo, WorkflowPass, undo_key

__all__ = ("open_children", "plan_undos", "run_undos")


async def _replaced_undo() -> None:
    """Do nothing. This fills the history's entry for a step's second undo, which must not run."""


_REPLACED: Final = Undo(define_step(_replaced_undo, "replaced"), None)


async def plan_undos(replay: WorkflowPass, body: Body) -> dict[str, Undo] | None:
    """Return the undos by key. If the code lacks one that the history needs, park the replay and return None."""
    steps, registered = replay.history.steps, replay.undos
    if replay.history.unmatched:  # the code has stopped at a new step that must not run; rehearse to find later undos
        await (rehearsal := Rehearsal(replay)).run(body)
        registered = rehearsal.undos | registered
    undos = {call.row.key: undo for call, undo in registered.items() if call.row.key in steps}
    children = open_children(replay.history)
    undos |= dict.fromkeys(_duplicate_undos(steps, undos), _REPLACED)
    for step in (*owed_undos(steps.values()), *(it for it in children if it.has_undo)):
        if (key := undo_key(step)) in undos:
            undos[step.key] = undos[key]
        elif (function := function_of(step.undo)) is not None:
            undos[step.key] = Undo(define_step(function, ""), None)
        else:
            reason = f"the code does not reach the step {step.name}, which needs its undo"
            replay.request_park(reason, f"{RESTORE_HINT}, or cancel to skip the undos", is_mismatch=True)
            return None
    return undos


async def run_undos(replay: WorkflowPass, undos: dict[str, Undo]) -> None:
    """Wait for the cancelled children, and then run the compensations, the newest step's first."""
    steps = replay.history.steps
    if replay.history.head.undoing_from:
        for child in open_children(replay.history):
            await replay.wait(Call(child, "", ""))
    done = [steps[key] for key in undos if steps[key].has_effect]
    # The placeholders for duplicate undos come last.
    for step in sorted(done, key=lambda it: (undos[it.key] is not _REPLACED, it.sequence), reverse=True):
        assert replay.flow is not None
        await replay.flow._undo(undos[step.key], step)


def open_children(history: FlowCursor) -> list[StepRow]:
    """Return the entries of the children that have not ended."""
    return [it for it in history.steps.values() if it.kind == "child" and it.is_open]


def _duplicate_undos(steps: dict[str, StepRow], registered: Container[str]) -> list[str]:
    """Return the keys of the entries whose undo must be skipped, because it would be a step's second undo.

    That happens after a code change between `undo=` and `undo_before=`.
    """
    done = {key for key, it in steps.items() if it.state == "succeeded"}
    found = []
    for before in (it for it in done if it.startswith(BEFORE) and it.removeprefix(BEFORE) in done):
        pair = (before, before.removeprefix(BEFORE))
        # The undo that counts is the one that has run, or else the one that the code registers, or else the first.
        chosen = [it for it in pair if f"undo/{it}" in done] or [it for it in pair if it in registered] or pair
        others = (it for it in pair if it != chosen[0])
        found += [it for it in others if it in registered or steps[it].has_undo]
    return found
