"""The review of a replay's new calls against the history, so that changed code repeats no effect.

A new call may be an addition, or a stored step in a changed form. A rehearsal shows which. The call then starts, adopts
the stored entry, or parks the workflow. Unchanged code that skips an entry is not deterministic, and is parked too.
"""

import logging
from collections.abc import Container, Iterable
from typing import Final

from fdn.services.tasks.records import StepRow
from fdn.services.workflows.call_identity import Call
from fdn.services.workflows.hazards import ambiguous_keys, replaced_by
from fdn.services.workflows.rehearsal import Rehearsal
from fdn.services.workflows.workflow_pass import Body, WorkflowPass
from fdn.warnings.work import (
    STEP_KEY_IN_DOUBT,
    STEP_REPLACED,
)

__all__ = ("RESTORE_HINT", "ChangeReview")

_log = logging.getLogger(__name__)
RESTORE_HINT: Final = "start a node with code that fits"
_OVERRIDE_HINT: Final = (
    f"{RESTORE_HINT}; resume(keep=True) takes the stored result, and resume(force=True) runs a new step"
)


class ChangeReview:
    """What one replay has learnt about the differences between its code and its history.

    The methods take the replay as an argument, because a reference would make a cycle that delays the replay's release.

    Attributes:
        adopted: For each call that has taken an entry with another key, that entry's key, by the call's own key.
        follows_other_build: Whether another build may have written the history.
    """

    def __init__(self, *, follows_other_build: bool) -> None:
        self.adopted: dict[str, str] = {}
        self.follows_other_build = follows_other_build
        # For each new call that a rehearsal found harmless: whether it is inserted.
        self._approved: dict[str, bool] = {}
        self._omitted: Container[str] = ()  # the entries that the last rehearsal has not reached
        self._replacing: dict[str, StepRow] = {}  # the new calls, by the key of the entry in whose place they run
        self._logged_skips: set[str] = set()

    async def classify_new_calls(self, replay: WorkflowPass, new: list[Call], body: Body) -> None:
        """Decide for each new call whether it adopts a stored entry, is an addition, or parks the workflow."""
        history = replay.history
        suspect = [it for it in new if it.row.key not in self._approved and history.needs_rehearsal(it)]
        if suspect:
            await (rehearsal := Rehearsal(replay)).run(body)
            self.adopted |= rehearsal.adopted
            mismatches = (rehearsal.mismatch(it) for it in suspect if it.row.key not in self.adopted)
            if reason := next(filter(None, mismatches), "") or rehearsal.certain_mismatch():
                replay.request_park(reason, _OVERRIDE_HINT, is_mismatch=True)
                return
            # The second list has the skipped entries that are not harmless.
            if rehearsal.history.skipped_by_same_build(new)[1]:
                self.check_determinism(
                    replay, new, next(filter(None, map(rehearsal.mismatch, rehearsal.new.values())), "")
                )
            harmless = (it for it in rehearsal.new.values() if not rehearsal.mismatch(it))
            self._approved |= {it.row.key: rehearsal.is_inserted(it) for it in harmless}
            self._omitted = rehearsal.history.unmatched
        if not history.ahead() and not any(map(history.with_same_name, suspect)):
            self.check_determinism(replay, new)
        for call in new:
            old = None if call.row.key in self.adopted else replaced_by(call, history)
            if old is not None and old.key in self._omitted:
                self._replacing.setdefault(old.key, call.row)
            is_inserted = self._approved.get(call.row.key, False)
            history.place(call, "inserted" if is_inserted else "astray" if history.is_astray() else "")

    def check_determinism(self, replay: WorkflowPass, new: Iterable[Call] = (), reason: str = "") -> None:
        """Park the workflow if unchanged code skips an entry of its history. Only log the skips that are harmless."""
        harmless, others = replay.history.skipped_by_same_build(new)
        for passed in () if others else harmless:
            if passed.key in self._logged_skips:
                continue
            self._logged_skips.add(passed.key)
            text = "workflow %s %s passes over the %s %s of its history; %s"
            hint = "read clocks and caches in steps, and wait for a time with flow.sleep_until"
            _log.warning(text, replay.name, replay.id, passed.kind, passed.name, hint, extra={"task": replay.name})
        for skipped in others[:1]:
            reason = reason or f"the unchanged code does not reach the {skipped.kind} {skipped.name} of its history"
            hint = "move what differs between runs into a step, and resume; resume(force=True) goes on without it"
            # Not a mismatch, which would resume by itself: another build could not tell this skip from a removed step.
            replay.request_park(reason, hint, is_mismatch=False)

    def warn_of_edits(self, replay: WorkflowPass, stored_until: int) -> None:
        """Warn about effects that this run may have repeated after a code change.

        Call it at the run's end, because only then is it known which entries the code has left out.
        `stored_until` is the last sequence number of the history as it was loaded.
        """
        while self._replacing:
            key, new = self._replacing.popitem()
            if (old := replay.history.unmatched.get(key)) is not None and new.key in replay.history.steps:
                if old.is_in_handler and not new.is_in_handler and old.sequence <= replay.history.head.rewound:
                    continue  # a retry has succeeded, so the code leaves out the `except` block
                replay.warn(
                    STEP_REPLACED, f"{new.kind} {new.name}", f"it runs in place of the finished {old.kind} {old.name}"
                )
        for name in ambiguous_keys(replay.history, stored_until) if self.follows_other_build else ():
            detail = "two functions share this name and its arguments, and either may have had the first stable key"
            replay.warn(STEP_KEY_IN_DOUBT, f"step {name}", detail)
        self.follows_other_build = False
