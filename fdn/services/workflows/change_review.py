"""The review of a replay's new calls against the history, so that changed code repeats no effect.

A new call may be an addition, or a stored step in a changed form. A rehearsal shows which. The call then starts, adopts
the stored entry, or parks the workflow. Unchanged code that skips an entry is not deterministic, and is parked too.
"""

import logging
from collections.abc import Iterable
from typing import Final

from fdn.services.tasks.records import StepRow
from fdn.services.workflows.call_identity import Call
from fdn.services.workflows.rehearsal import Rehearsal
from fdn.services.workflows.workflow_pass import Body, WorkflowPass

__all__ = ("RESTORE_HINT", "ChangeReview")

_log = logging.getLogger(__name__)
RESTORE_HINT: Final = "start a node with code that fits"


class ChangeReview:
    """What one replay has learnt about the differences between its code and its history.

    The methods take the replay as an argument, because a reference would make a cycle that delays the replay's release.

    Attributes:
        adopted: For each call that has taken an entry with another key, that entry's key, by the call's own key.
        changed_after: The last sequence number before this build took over from another one; None if none has.
    """

    def __init__(self, *, changed_after: int | None) -> None:
        self.adopted: dict[str, str] = {}
        self.changed_after = changed_after
        # For each new call that a rehearsal found harmless: whether it is inserted.
        self._approved: dict[str, bool] = {}
        self._first_calls: dict[str, Call] = {}  # the first new call with each name and arguments
        self._logged_skips: set[str] = set()

    async def classify_new_calls(self, replay: WorkflowPass, new: list[Call], body: Body) -> None:
        """Decide for each new call whether it adopts a stored entry, is an addition, or parks the workflow."""
        history = replay.history
        suspect = [it for it in new if it.row.key not in self._approved and history.needs_rehearsal(it)]
        if suspect:
            await (rehearsal := Rehearsal(replay)).run(body)
            self.adopted |= rehearsal.adopted
            mismatches = (rehearsal.mismatch(it) for it in suspect if it.row.key not in self.adopted)
            # A cancellation has stopped the calls before the clean-up, so these cannot repeat an effect.
            ahead = "" if replay.ending.is_cancelled else rehearsal.certain_mismatch()
            if reason := next(filter(None, mismatches), ahead):
                replay.request_park(reason, rehearsal.remedy(reason, RESTORE_HINT), is_mismatch=True)
                return
            # The second list has the skipped entries that are not harmless.
            if rehearsal.history.skipped_by_same_build(new)[1]:
                self.check_determinism(
                    replay, new, next(filter(None, map(rehearsal.mismatch, rehearsal.new.values())), "")
                )
            harmless = (it for it in rehearsal.new.values() if not rehearsal.mismatch(it))
            self._approved |= {it.row.key: rehearsal.is_inserted(it) for it in harmless}
        if not history.ahead() and not any(map(history.with_same_name, suspect)):
            self.check_determinism(replay, new)
        for call in new:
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
            force = f"`fdn task resume {replay.id} --force` goes on without it"
            hint = f"move what differs between runs into a step, and resume; {force}"
            # Not a mismatch, which would resume by itself: another build could not tell this skip from a removed step.
            replay.request_park(reason, hint, is_mismatch=False)

    def check_stable_key(self, replay: WorkflowPass, call: Call, known: StepRow | None) -> None:
        """Park the workflow before a step whose stable key a namesake may have taken.

        The former build may have been interrupted in either of two functions with one name and equal arguments. The
        first of them gets the key of that attempt.
        """
        after = self.changed_after
        if after is None or not call.row.function or (known is not None and known.sequence <= after):
            return
        if replay.highest_turn <= after:  # the former build cannot have reached any later call
            self._first_calls.setdefault(call.stem + call.digest, call)
        first = self._first_calls.get(call.stem + call.digest, call)
        is_doubtful = first.row.function != call.row.function and first.row.place != "inserted"
        if known is None and is_doubtful and replay.history.head.accepted <= after:
            reason = f"two functions are the step {call.row.name}, and either may have had the first stable key"
            hint = f'pass name="{call.row.name}-2" to the second, or run `fdn task resume {replay.id} --force`'
            replay.request_park(reason, hint, is_mismatch=True)
