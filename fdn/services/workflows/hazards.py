"""Detection of signals that a pass has lost, and of effects that it may have repeated.

These pure functions supply the warnings `signal_lost_in_race`, `step_replaced` and `step_key_in_doubt`.

A *pass* is one execution of a workflow's function against its history. An entry is *unmatched* until the code calls it.
A call's `position` is the sequence number of the last outcome before it, and its `stem` is its key up to the digest. A
*stable key* is a step's idempotency key.
"""

from collections.abc import Iterable, Iterator

from fdn.messages.payloads import PLAIN
from fdn.messages.validated_input import refusal_of
from fdn.services.tasks.records import BEFORE, MARKER, StepRow
from fdn.services.workflows.call_identity import Call
from fdn.services.workflows.history_cursor import FlowCursor

__all__ = ("ambiguous_keys", "replaced_by", "swallowed_signals")


def swallowed_signals(race: StepRow, inside: Iterable[StepRow]) -> list[str]:
    """Return the names of the signals that a race's losers received, and did not follow with a step or a child."""
    unused: dict[str, list[str]] = {}  # by branch
    for step in sorted((it for it in inside if not it.is_open), key=lambda it: it.sequence):
        branch = step.key.removeprefix(f"{race.key}/").partition("/")[0]
        if step.title[0] == "signal" and step.has_effect and not refusal_of(step.packed):
            unused.setdefault(branch, []).append(step.name)
        elif step.kind in ("step", "child"):
            unused.pop(branch, None)
    # A race's result is the index of its winning branch.
    unused.pop(str(PLAIN.decode(race.packed)), None)
    return [name for names in unused.values() for name in names]


def replaced_by(call: Call, history: FlowCursor) -> StepRow | None:
    """Return the finished step or child that the history has at the position of a new step or child, or None."""
    # An operator has accepted changed code up to the sequence number `accepted`.
    after = max(call.position, history.head.accepted)
    following = (it for it in history.unmatched.values() if it.sequence > after and not it.key.startswith(BEFORE))
    if (call.function is None and call.row.kind != "child") or (step := next(following, None)) is None:
        return None
    is_work = step.kind == "child" or (step.kind == "step" and step.attempts and not step.key.startswith(MARKER))
    return step if is_work and step.has_effect else None


def ambiguous_keys(history: FlowCursor, stored_until: int) -> Iterator[str]:
    """Yield the names of the new steps that may have taken the stable key of another function.

    That can happen where an interrupted run had stopped, if two functions share a step's name and arguments.
    `stored_until` is the last sequence number of the history as it was loaded.
    """
    first: dict[str, Call] = {}
    for call in history.calls.values():
        step = history.steps.get(call.row.key)
        if call.row.function and (step is None or step.sequence > stored_until):
            earliest = first.setdefault(call.stem + call.digest, call)
            if earliest.position <= stored_until and earliest.row.function != call.row.function:
                yield call.row.name
