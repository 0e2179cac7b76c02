"""The entries that belong to a workflow's failure, and that a manual retry therefore runs again. Pure.

A retry takes back the failure, and repeats no finished work for it. The failure consists of:

- the *causes*: the entries whose errors have ended the workflow;
- the other failed steps and children, unless the code has gone on after their errors.

The finished calls of the failure's `except` and `finally` blocks stay, because a call such as a refund must not repeat.
They are reported with the prefix `CLEANUP`, so that the leader can refuse a retry that ignores them.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from fdn.services.tasks.decisions.workflow_retries import CLEANUP, is_finished_work
from fdn.services.tasks.records import StepRow
from fdn.services.workflows.history_cursor import FlowCursor

__all__ = ("failed_path",)

_CLEANUPS_MAX: Final = 10  # one suffices for the refusal, which names a few


def failed_path(
    history: FlowCursor,
    raised: Mapping[str, BaseException],
    error: BaseException | None,
    outer_error: BaseException | None,
    calls_before: int,
) -> list[str]:
    """Return the keys of the entries that belong to the failure with `error`. Some causes may be missing.

    `raised` has the errors that stored outcomes have raised into the code, by key. `outer_error` is the error that the
    program handles around the event loop. `calls_before` is the number of calls at the end of the function.
    """
    if error is None:
        return []
    stored = {id(it) for it in raised.values()}
    # Only `raise ... from` passes an error on. Any other new error interrupts a fallback, whose steps must stay.
    escaped = {id(it) for it in _linked(error, lambda it: it.__suppress_context__ and id(it) not in stored)}
    escaped.discard(id(outer_error))
    calls = [it for it in history.calls.values() if it.row.key in history.steps]
    causes = (it.failed_after for it in calls if it.failed_after and id(raised.get(it.row.key)) in escaped)
    failed_after = min(causes, default=calls_before or len(history.calls))
    last_kept = 0
    cleanups: list[str] = []
    for call in calls:
        is_handler = any(id(it) in escaped for it in _linked(call.handled, lambda _: True))
        # A task group cancels the siblings of the failed branch.
        is_handler |= isinstance(call.handled, asyncio.CancelledError) and call.number > failed_after
        if not is_handler:
            last_kept = call.number
        elif len(cleanups) < _CLEANUPS_MAX and is_finished_work(history.steps[call.row.key]):
            cleanups.append(CLEANUP + call.row.key)
    # Earlier code may have gone on to an entry that this pass has not reached.
    unmatched_until = max((it.sequence for it in history.unmatched.values()), default=0)
    unused = (history.steps[it.row.key] for it in calls if not 0 < it.failed_after < last_kept)
    return [it.key for it in unused if _is_failed_work(it) and it.sequence > unmatched_until] + cleanups


def _is_failed_work(step: StepRow) -> bool:
    has_run = step.has_effect or step.is_undone or step.update_id
    return step.kind in ("step", "child") and step.state == "failed" and not has_run


def _linked(error: BaseException | None, follows: Callable[[BaseException], bool]) -> Iterator[BaseException]:
    """Yield an error, the members of its groups, and the context of each error that `follows` accepts."""
    pending, seen = [error], set[int]()
    while pending:
        if (found := pending.pop()) is not None and id(found) not in seen:
            seen.add(id(found))
            yield found
            pending += found.exceptions if isinstance(found, BaseExceptionGroup) else ()
            pending += [found.__context__] if follows(found) else ()
