"""Offline check of a stored history against a workflow's code, for `fdn code breaks` and `fdn.testing.replay`.

The check consists of *rehearsals*: dry runs that give each new call a stand-in result. So it runs no step and needs no
node. A workflow whose code does not fit its history would be *parked*, to wait for other code or for an operator. An
*undo* is a step's compensation.
"""

import builtins
import dataclasses
import dis
import functools
import inspect
import math
import re
import sys
import types
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import msgspec

from fdn.errors import BadRequest
from fdn.scopes.context import Context
from fdn.services.tasks.context import TaskContext
from fdn.services.tasks.decisions.workflow_retries import CANCELLATION, WAIT_FOR_TASKS
from fdn.services.tasks.face.definition import TaskDefinition, definition_of
from fdn.services.tasks.records import WorkflowExport
from fdn.services.tasks.value_encoding import pack_value
from fdn.services.workflows.call_identity import source_of
from fdn.services.workflows.flow import Flow
from fdn.services.workflows.history_cursor import FlowCursor
from fdn.services.workflows.rehearsal import Rehearsal, StoredOnlyRehearsal, has_wait_for_tasks, reaches_cleanup
from fdn.services.workflows.workflow_pass import Body, WorkflowPass
from fdn.values.type_notes import always_note

__all__ = ("HistoryVerdict", "check_history", "read_export", "workflow_of")


@dataclasses.dataclass(frozen=True, slots=True)
class HistoryVerdict:
    """The result of `check_history`. All fields are empty if the code fits the history.

    Attributes:
        mismatch: Why the workflow would be parked, or would miss a signal.
        uncertainty: Why the check is inconclusive: the replay could not reach the end of the history.
    """

    mismatch: str = ""
    uncertainty: str = ""


class _NodeStub:
    """A stub for the node and other injected parameters. It records any use, which makes the check inconclusive."""

    is_used = False

    def __getattr__(self, name: str) -> Any:
        self.is_used = True
        raise AttributeError(name)


def workflow_of(function: Callable[..., Any]) -> TaskDefinition | None:
    """Return the declaration of a decorated function."""
    return definition_of(function)[1]


def read_export(data: bytes) -> WorkflowExport:
    """Decode the result of `TaskRun.export`.

    Raises:
        BadRequest: `data` is not an exported history.
    """
    try:
        return msgspec.msgpack.decode(data, type=WorkflowExport)
    except ValueError as error:
        raise BadRequest(f"the history cannot be read: {error}", hint="`fdn task export` writes one") from None


async def check_history(
    workflow: TaskDefinition, stored: WorkflowExport, results: Mapping[str, Any] = types.MappingProxyType({})
) -> HistoryVerdict:
    """Return whether a replay with this code would fit the history.

    `results` supplies the results of new steps, by name. A workflow that is being cancelled or undone only needs to
    find its clean-up and its undos.
    """
    signature, node = workflow.signature, _NodeStub()
    head = stored.head
    has_undone = head.undoing_from or any(it.kind == "undo" for it in stored.steps)
    only_undoes = head.is_cancelling or has_undone
    try:
        signature.read_stored(stored.packed, stored.parameters)
    except BadRequest as error:
        is_cancelled = has_undone or CANCELLATION in head.timers or 0 < head.accepted >= head.sequence
        if not (only_undoes and is_cancelled):
            return HistoryVerdict(error.message)
    context = Context(node="", node_id="", caller="", target=stored.name, trace_id="", span_id="", deadline_at=math.inf)

    async def play(replay: WorkflowPass) -> Any:
        # None stands for the step workers, which a rehearsal does not need.
        replay.bind(flow := Flow(replay, workflow, None, lambda kind: node, stored.head.is_constrained))
        supplied = {Flow: flow, TaskContext: TaskContext(stored.id, stored.name), Context: context}
        values = signature.read_stored(stored.packed, stored.parameters)
        values |= {key: supplied.get(it, node) for key, it in signature.supplied.items()}
        args, kwargs = signature.call_with(values)
        return await workflow.function(*args, **kwargs)

    given = {name: pack_value(f"the result of step {name}", it, always_note) for name, it in results.items()}
    # This pass never runs; it only carries the history. Its build equals no stored one, so the code counts as changed.
    build = f"check.{source_of(workflow.function)}"
    real = WorkflowPass(stored.name, stored.id, build, FlowCursor(head, stored.steps, build))
    if await has_wait_for_tasks(real, play):
        real.history.head = msgspec.structs.replace(head, timers=head.timers | {WAIT_FOR_TASKS: (0, 0.0)})
    rehearsal, stored_only = await _rehearse(real, play, {})
    # A node knows no result in advance. So `results` only helps where the node would go on.
    if given and not rehearsal.any_mismatch():
        rehearsal, stored_only = await _rehearse(real, play, given)
    if node.is_used:
        return HistoryVerdict(uncertainty="the workflow's own code uses the node")
    mismatch = rehearsal.missing_undo()
    if only_undoes:
        # `stored_only` has run if there is a mismatch.
        may_park = not (has_undone or CANCELLATION in head.timers) and rehearsal.any_mismatch()
        if may_park and stored_only.history.ahead() and await reaches_cleanup(stored_only, play):
            return HistoryVerdict(may_park)
        return HistoryVerdict(mismatch)
    parks = rehearsal.any_mismatch() or (rehearsal.uncertainty and stored_only.certain_mismatch())
    mismatch = parks or _renamed_signal(rehearsal) or _unknown_name(workflow.function) or mismatch
    return HistoryVerdict(mismatch, "" if mismatch else rehearsal.uncertainty)


async def _rehearse(real: WorkflowPass, body: Body, results: Mapping[str, bytes]) -> tuple[Rehearsal, Rehearsal]:
    """Return a rehearsal with stand-ins, and one with only the stored outcomes, which has run if it matters."""
    await (rehearsal := Rehearsal(real, results)).run(body)
    stored_only = StoredOnlyRehearsal(real, rehearsal.adopted)
    # Rehearse again, from the state in which a real pass would make its first new call.
    if rehearsal.any_mismatch() or rehearsal.uncertainty:
        await stored_only.run(body)
        await (rehearsal := Rehearsal(stored_only, results)).run(body)
    return rehearsal, stored_only


def _renamed_signal(rehearsal: Rehearsal) -> str:
    """Return a message if the code seems to have renamed a signal. The workflow would wait in vain, unparked."""
    history = rehearsal.history
    stored = {it.name for it in history.steps.values() if it.kind == "signal"}
    called = {it.row.name for it in history.calls.values() if it.row.kind == "signal"}
    if (gone := stored - called) and (new := called - stored) and not rehearsal.uncertainty:
        return f"the code waits for the signal {min(new)}, and not for {min(gone)} of its history"
    return ""


@functools.lru_cache(maxsize=64)
def _unknown_name(workflow: Callable[..., Any]) -> str:
    """Return a message if the function uses an undefined global name, even in code that no history has reached."""
    function = inspect.unwrap(workflow)
    for name in _global_names(function.__code__):
        if name not in function.__globals__ and not hasattr(builtins, name) and not _is_assigned_later(function, name):
            return f"the workflow's code uses the name {name}, which its module does not define"
    return ""


def _global_names(code: types.CodeType) -> Iterator[str]:
    yield from (it.argval for it in dis.get_instructions(code) if it.opname == "LOAD_GLOBAL")
    for inner in code.co_consts:
        if isinstance(inner, types.CodeType):
            yield from _global_names(inner)


def _is_assigned_later(function: Callable[..., Any], name: str) -> bool:
    """Return whether the function's module has a `global` statement for the name, and so may define it at run time."""
    try:
        return bool(re.search(rf"\bglobal\b.*\b{name}\b", inspect.getsource(sys.modules[function.__module__])))
    except KeyError, OSError, TypeError:
        return False
