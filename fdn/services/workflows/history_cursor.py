"""The matching of a pass's operations with the entries of the workflow's history, and the detection of mismatches.

Calls match entries by key, and not by position, so changed code may add and remove steps. The checks here guard against
a change that would repeat an effect, lose a signal or skip an undo.

An entry is *unmatched* until the code calls it. An unmatched entry is *ahead* while it is newer than every outcome that
the code has received. Unchanged code has matched every entry by the time that it waits for something new, unless it
reads a clock or a cache and therefore skips one.

A new call is *inserted* if changed code makes it before older entries, and *astray* if the code has skipped the newest
entries. See `StepRow.place`.
"""

import contextvars
import itertools
import math
from collections.abc import Container, Iterable
from typing import Final

from fdn.messages.payloads import PLAIN
from fdn.services.tasks.decisions.workflow_retries import TIMER, is_finished_work
from fdn.services.tasks.records import BEFORE, FORMER, MARKER, UNDO, StepRow, WorkflowRow
from fdn.services.workflows.call_identity import (
    Call,
    former_digests,
    is_other_function,
    is_same,
)
from fdn.services.workflows.captured_values import CapturedValues
from fdn.services.workflows.race_tags import RaceOwners

__all__ = ("FlowCursor",)

_EFFECTS: Final = ("step", "child")  # the kinds of entries that a code change may convert into each other
# The MessagePack of None.
_NIL: Final = b"\xc0"
# The position of a branch that has received the outcome of an inserted entry. Such an entry is newer than the entries
# that follow it in the code. So that branch lags behind the others, and tracks its own position.
_branch_position: contextvars.ContextVar[int | None] = contextvars.ContextVar("fdn_flow_position", default=None)


class FlowCursor:
    """The entries of one workflow, and the progress of one pass through them.

    A *pass* is one execution of the workflow's function. A *rehearsal* is a dry pass, which runs no step. A *build* is
    a digest of the code. A *marker* is the entry of `flow.patched`. `WorkflowRow` describes the fields of `head`.

    Attributes:
        head: The stored state of the workflow as a whole.
        steps: The entries, by key.
        unmatched: The entries that the code has not called, by key, the oldest first.
        timers: The loaded entries of the timers of `asyncio`, which no call matches.
        calls: The call that has taken each key.
        call_count: The number of calls, without those that changed code has inserted.
        reached: The highest sequence number among the outcomes that the code has received.
        now: The leader's time when the entries were read, or 0.
    """

    def __init__(self, head: WorkflowRow, steps: Iterable[StepRow], build: str, now: float = 0.0) -> None:
        self.head = head
        self.now = now
        self.steps = {it.key: it for it in sorted(steps, key=lambda it: it.sequence)}
        self.unmatched = {key: it for key, it in self.steps.items() if not key.startswith(("undo/", FORMER, TIMER))}
        self.timers = [it for key, it in self.steps.items() if key.startswith(TIMER)]
        self.calls: dict[str, Call] = {}
        self.call_count = 0
        self.races = RaceOwners(self.steps.values())
        is_edited = head.build.partition(".")[2] not in ("", build.partition(".")[2])
        self.captured = CapturedValues(self.steps.values(), is_edited=is_edited, rewound=head.rewound)
        # An *origin* is the text from which a step's idempotency key, its stable key, is derived.
        self._unclaimed_origins = dict(head.origins)
        for key, step in self.unmatched.items() if head.origins else ():
            if not key.startswith(BEFORE):
                self._unclaimed_origins.pop(head.origin_of(step), None)
        # The occurrence at which `enter` begins its search, by the key without its occurrence.
        self._first_free: dict[str, int] = {}
        # Entries up to this sequence number may stay unmatched: an operator has accepted them, or a retry has removed
        # an outcome that led to them.
        self._exempt_until = max(head.accepted, head.rewound)
        # This build has stored the entries after this sequence number. It is infinite if another build wrote last.
        self._same_build_from = max(self._exempt_until, head.built_from) if head.build == build else math.inf
        self._reached_on_path = 0  # like `reached`, but without the outcomes of astray calls
        self.reached = 0  # includes the outcomes of astray calls
        self._returned_at: tuple[int, int] | None = None  # both numbers when the function returned

    def begin(self) -> None:
        """Prepare the current task to run the workflow's function."""
        _branch_position.set(None)
        self.races.begin()

    def enter(self, call: Call) -> None:
        """Register a call, and give it its key, ordinal and position.

        The key has the first occurrence number that is not taken by an earlier call, by an entry of another function,
        or by a race of another branch.
        """
        row, group = call.row, f"{call.stem}{call.digest}:"
        first = self._first_free.get(group, 1)
        while f"{group}{first}" in self.calls:
            first = self._first_free[group] = first + 1
        self.races.note_branch()
        # A race's own tag is the last part of `races`.
        race = row.races.rpartition("/")[2] if row.kind == "race" else ""
        for occurrence in itertools.count(first):
            row.key = f"{group}{occurrence}"
            is_free = row.key not in self.calls and _may_share_function(self.steps.get(row.key, row), row)
            if is_free and not (race and self.races.is_foreign(row.key, race, self.calls)):
                break
        self.calls[row.key] = call
        call.number = len(self.calls)
        call.position = self._reached_on_path if (own := _branch_position.get()) is None else own
        self.call_count += 1
        if self.head.origins and row.kind == "step" and row.key not in self.steps:
            row.origin = self._claim_origin(call)

    def match(self, call: Call, key: str) -> StepRow | None:
        """Give a call the key `key`, mark the entry with that key as matched, and return the entry if it exists."""
        call.row.key = key
        self.unmatched.pop(key, None)
        if (known := self.steps.get(key)) is not None:
            self.place(call, known.place)
            call.row.origin = known.origin
        return known

    def place(self, call: Call, place: str) -> None:
        """Set a call's `StepRow.place`, and keep inserted calls out of `call_count`."""
        self.call_count += (call.row.place == "inserted") - (place == "inserted")
        call.row.place = place

    def deliver(self, call: Call, outcome: StepRow) -> None:
        """Advance the cursor when the code receives an outcome."""
        own = _branch_position.get()
        if call.row.place == "inserted":
            _branch_position.set(call.position)
            return
        self.reached = max(self.reached, outcome.sequence)
        if not call.row.place:
            self._reached_on_path = max(self._reached_on_path, outcome.sequence)
            if own is not None:
                _branch_position.set(max(own, outcome.sequence))

    def note_return(self) -> None:
        """Record that the function has returned. The later outcomes of unawaited steps excuse no skipped entry."""
        self._returned_at = self._reached_on_path, self.reached

    def goes_on(self, branch: str, after: int) -> bool:
        """Return whether a race's branch has made a call outside an error's handler, since the call number `after`."""
        later = itertools.takewhile(lambda it: it.number > after, reversed(self.calls.values()))
        return any(it.handled is None and it.stem.startswith(branch) for it in later)

    # -- mismatch detection

    def ahead(self) -> list[StepRow]:
        """Return the entries that the code must still reach to catch up."""
        return self._unmatched_after(self.reached)

    def is_latest(self, step: StepRow) -> bool:
        """Return whether an entry is stored, and no run has stored anything since. A child's own end does not count."""
        later = (it for it in reversed(self.steps.values()) if it.sequence > step.sequence and it.is_read is not False)
        return self.steps.get(step.key) is step and next(later, None) is None

    def is_same_build(self, sequence: int) -> bool:
        """Return whether the current build has already run the code after the outcome `sequence`.

        Outcomes that an operator has accepted, or that a retry has rewound, do not count.
        """
        return sequence > self._same_build_from or not self._same_build_from

    def is_astray(self) -> bool:
        """Return whether the code continues without having matched the newest entries of its history."""
        return bool(self._unmatched_after(self._reached_on_path))

    def needs_rehearsal(self, call: Call) -> bool:
        """Return whether a new call needs a rehearsal, because it may be a changed form of an unmatched entry.

        The call's own position counts, because other branches may have passed the entries that follow the call.
        """
        after = max(call.position, self.head.accepted)
        # Entries up to `head.intact` precede all that a retry has removed, so that retry does not excuse skipping them.
        is_before_intact = any(after < it.sequence <= self.head.intact for it in self.unmatched.values())
        is_suspect = is_before_intact or self._unmatched_after(call.position) or self.with_same_name(call)
        return bool(is_suspect or self.replaced_entry(call, is_inserted=False) or self._confusion())

    def replaced_entry(self, call: Call, *, is_inserted: bool, among: Container[str] | None = None) -> StepRow | None:
        """Return an unmatched finished step or child that a new one may repeat, under another name or arguments.

        A call that extends the history can replace only a newer entry. An inserted call may also have moved, and so
        may one whose function has the code of the entry's function. `among` limits the entries by key.
        """
        head, row = self.head, call.row
        if call.function is None and row.kind != "child":
            return None
        after = head.accepted if is_inserted and call.position <= head.sequence else max(head.accepted, call.position)
        # A call that a retry has removed comes again unchanged, so it replaces no entry that has followed its failure.
        is_repeated = self._is_repeated(row)
        for it in self.unmatched.values():
            is_renamed = it.captured == row.captured < 0 and it.name != row.name
            # `skipped_by_same_build` judges the entries of unchanged code.
            if not (
                (head.accepted if is_renamed else after) < it.sequence <= self._same_build_from and is_finished_work(it)
            ):
                continue
            is_excused = head.intact < it.sequence <= head.rewound and (is_repeated or it.is_in_handler)
            is_excused |= it.is_in_handler and it.sequence <= head.kept
            is_excused |= head.is_cancelling and row.is_in_handler and not it.is_in_handler
            # A losing branch stops at an added step, and so leaves its later entries unmatched.
            is_excused |= self._has_lost(it) and not it.key.startswith(_branch_of(call) or "/")
            if not is_excused and UNDO + it.key not in self.steps and (among is None or it.key in among):
                return it
        return None

    def with_same_name(self, call: Call) -> list[StepRow]:
        """Return the unmatched entries with a call's name and kind. Steps and children count as one kind."""
        kinds = _EFFECTS if call.row.kind in _EFFECTS else (call.row.kind,)
        return [it for it in self.unmatched.values() if it.name == call.row.name and it.kind in kinds]

    def adoptable_entry(self, call: Call) -> StepRow | None:
        """Return an unmatched entry that a new call may adopt, or None.

        The entry is the same call under another digest, or one whose result an operator has kept by
        `resume(keep=True)`.
        """
        if call.row.kind == "race":  # its branches already run under its own key, so the key must not change
            return None
        if same_named := self.with_same_name(call):
            digests = {call.digest, call.row.alias, *former_digests(call.row.name, call.arguments)} - {""}
            for it in same_named:
                is_equal = it.key.startswith(call.stem) and not digests.isdisjoint((_digest_of(it), it.alias))
                if is_equal and (
                    _may_share_function(it, call.row) or not is_other_function(it.function, call.function)
                ):
                    return it
        return self._kept_entry(call, self.head.kept) if self.head.kept else None

    def can_keep(self, call: Call) -> bool:
        """Return whether `resume(keep=True)` would give a new call a stored result."""
        return call.row.kind != "race" and self._kept_entry(call, self.head.sequence) is not None

    def _kept_entry(self, call: Call, until: int) -> StepRow | None:
        if self._is_repeated(call.row):
            return None
        same_named = self.with_same_name(call)
        candidates = (
            it for it in (*same_named, *self._with_same_arguments(call)) if it.is_in_handler <= call.row.is_in_handler
        )
        kept = (it for it in candidates if call.position < it.sequence <= until)
        return next((it for it in kept if it.kind == call.row.kind or not it.is_open), None)

    def mismatch(self, call: Call, *, is_inserted: bool, is_admitted: bool, unreached: Container[str]) -> str:
        """Return why a new call may repeat the effect of a stored one, or an empty string.

        Call it at the end of a rehearsal, when all entries that the code can match are matched. It finds these
        changes, in this order:

        - An unmatched entry has the call's name, but another kind, race branch, function or arguments.
        - The call is inserted, and an equal call has taken an entry that may belong to either of them.
        - The code skips a marker, and also an entry that is neither a signal nor a marker.
        - The code does not reach a finished step or child, which the call may therefore replace.

        Args:
            call: The call that has no entry.
            is_inserted: Whether the code goes on to stored entries after the call.
            is_admitted: Whether the call would start.
            unreached: The keys of the entries that the real pass has not matched.
        """
        name, accepted = call.row.name, self.head.accepted
        # In a branch that has lost its race, only the call of a background task can still start.
        if not is_admitted and self._has_lost(call.row):
            return ""
        # A step that a retry has removed comes again unchanged, so it replaces no entry that has followed its failure.
        is_repeated = self._is_repeated(call.row)
        for it in self.with_same_name(call):
            if is_repeated and self.head.intact < it.sequence <= self.head.rewound:
                continue
            # The entry is in the same branch as the call, and the call runs even if that branch has lost.
            is_same_branch = it.key.startswith(call.stem)
            # A losing branch stops at an added step, and so leaves its later entries unmatched.
            if self._has_lost(it) and _digest_of(it) != call.digest and not is_same_branch:
                continue
            if it.sequence > accepted and (is_inserted or it.sequence > call.position):
                if it.kind != call.row.kind:
                    return f"the code calls {name} as a {call.row.kind}, and its history has a {it.kind}"
                if not it.key.startswith(call.stem) and _digest_of(it) == call.digest:
                    return f"the code has moved the {it.kind} {name} into, out of or within a race"
                what = "another function" if not _may_share_function(it, call.row) else "other arguments"
                return f"the code calls the step {name} with {what} than its history has"
        if is_inserted and self._has_ambiguous_function(call):
            return f"the code calls two functions as the step {name}, and the history does not tell which one has run"
        if is_inserted and self._has_ambiguous_result(call):
            return f"the code has one more call of the {call.row.kind} {name}, and another may have taken its result"
        skipped = self._unmatched_after(call.position)
        marker = next((it for it in skipped if it.key.startswith(MARKER)), None)
        if marker is not None and any(it.kind != "signal" and not it.key.startswith(MARKER) for it in skipped):
            return f"the code lacks the marker {marker.name}, and does not call the steps behind it"
        if old := self.replaced_entry(call, is_inserted=is_inserted, among=unreached):
            advice = f'if it is that step, pass name="{old.name}"; ' if old.kind == call.row.kind == "step" else ""
            advice += f'if it is new, put it under `if await flow.patched("{name}"):`'
            what = f"the new {call.row.kind} {name}, perhaps in place of {old.name}"
            return f"the code calls {what}, which has finished and which a rehearsal does not reach ({advice})"
        return self._confusion()

    def early_end_reason(self, *, restarts: bool, continues: bool = False) -> str:
        """Return why the code must not end here, or an empty string.

        An early end could drop a signal, leave an effect without its follow-up or its undo, or repeat a step. Only a
        skipped entry that has succeeded counts, or an open child with an undo. It forbids the end in these cases:

        - It is a signal, and the code restarts or has called a signal of that name.
        - It is any other entry whose operation the code has called too, and the code restarts.
        - It is a step or a child outside a lost branch, and the code also skips an open entry.
        - It is such a step or child with an undo, and the code receives no later outcome.

        Args:
            restarts: Whether the code ends with `flow.restart`.
            continues: Whether the code receives an outcome before its end that is newer than the whole history.
        """
        called = {(it.row.kind, it.row.name) for it in self.calls.values()}
        on_path, reached = self._returned_at or (self._reached_on_path, self.reached)
        skipped = self._unmatched_after(on_path)
        # If a change has only removed a step, the code still reaches the wait after it, or continues with new steps.
        leaves_wait = any(it.is_open for it in skipped)
        for it in skipped:
            # The code has called the same operation, so the skipped entry may be a later iteration of a loop.
            is_looped = (it.kind, it.name) in called
            is_lost = (is_looped or restarts) if it.kind == "signal" else (is_looped and restarts)
            is_done = it.has_effect or (it.is_owed_if_done and it.is_open)
            is_effect = it.kind in _EFFECTS and not it.key.startswith(MARKER) and not self._has_lost(it)
            is_stranded = is_effect and (leaves_wait or (it.has_undo and it.sequence > reached and not continues))
            if is_done and (is_lost or is_stranded):
                return f"the code {'restarts' if restarts else 'ends'} before the {it.kind} {it.name} of its history"
        return self._confusion()

    def skipped_by_same_build(self, new: Iterable[Call] = ()) -> tuple[list[StepRow], list[StepRow]]:
        """Return the entries that the current build has stored and now skips, as two lists: harmless, and others.

        Such entries show that the code is not deterministic. A sleep that is over is harmless. So is a finished step
        without an undo, if the code receives a later outcome before its `new` calls.
        """
        # Ignore races and markers: neither replaces a step, and a race begins before the entries of its branches.
        positions = (it.position for it in new if it.row.kind != "race" and it.stem != MARKER)
        passed = min(positions, default=self.reached)
        harmless, others = list[StepRow](), list[StepRow]()
        for it in self.unmatched.values():
            # `is_read` is False for a child whose outcome no run has received.
            if it.sequence > self._same_build_from and it.is_read is not False:
                is_passed = it.kind == "step" and not (it.is_open or it.has_undo) and it.sequence < passed
                (harmless if is_passed or self._is_past_sleep(it) else others).append(it)
        return harmless, others

    def _is_past_sleep(self, step: StepRow) -> bool:
        """Whether an entry is a sleep that the current build has stored and that is over, so the code may skip it."""
        is_over = not step.is_open or step.due_at <= self.now + 1e-6
        return step.kind == "sleep" and is_over and step.sequence > self._same_build_from

    def _is_repeated(self, step: StepRow) -> bool:
        """Whether a call is a step that a retry has removed."""
        return step.kind == "step" and step.identity in self.head.origins.values()

    def _has_lost(self, step: StepRow) -> bool:
        """Whether an entry lies in a branch that has lost a race."""
        # The key alternates race keys and branch indexes. A race's result is the index of its winner.
        parts = step.key.removeprefix(BEFORE).split("/")
        races = ((self.steps.get("/".join(parts[:at])), parts[at]) for at in range(1, len(parts), 2))
        return any(race and race.kind == "race" and str(PLAIN.decode(race.packed)) != place for race, place in races)

    def _claim_origin(self, call: Call) -> str:
        """Return the `StepRow.origin` of a new step after a retry, so that each repeated step keeps its stable key.

        That is the origin that the same call had before the retry. Failing that, it is a new origin if the default one
        was another call's, and otherwise empty.
        """
        usual, identity = self.head.origin_of(call.row), call.row.identity
        if former := [origin for origin, it in self._unclaimed_origins.items() if it == identity]:
            del self._unclaimed_origins[claimed := usual if usual in former else former[0]]
            return claimed
        # The values of `origins` are identities, whose last line is the tag of the step's function.
        owner = self.head.origins[usual].rpartition("\n")[2] if usual in self.head.origins else None
        is_taken = owner is not None and (owner == call.row.function or is_other_function(owner, call.function))
        return f"{usual}\n{call.row.function}" if is_taken else ""

    def _unmatched_after(self, sequence: int) -> list[StepRow]:
        """Return the unmatched entries after a sequence number, without those that the code may skip."""
        after = max(sequence, self._exempt_until)
        return [it for it in self.unmatched.values() if it.sequence > after and not self._is_past_sleep(it)]

    def _with_same_arguments(self, call: Call) -> list[StepRow]:
        """Return the unmatched steps and children of a call's branch that have its arguments."""
        if call.function is None and call.row.kind != "child":
            return []
        stems = tuple(f"{_branch_of(call)}{kind}:" for kind in _EFFECTS)
        return [it for it in self.unmatched.values() if it.key.startswith(stems) and _digest_of(it) == call.digest]

    def _confusion(self) -> str:
        """Return why a call may have taken the result of an equal call that the changed code omits, or ""."""
        for it in self.unmatched.values() if self.captured.taken else ():
            is_changed = max(self.head.accepted, self.head.kept) < it.sequence <= self._same_build_from
            if is_changed and is_finished_work(it) and self.captured.may_be_confused(it):
                return f"the code has fewer calls of the step {it.name}, whose results differ only by the called object"
        return ""

    def is_confused(self, call: Call, known: StepRow | None) -> bool:
        """Set `StepRow.captured` for a new call, and return whether it would take the result of another object."""
        is_changed = not self.is_same_build(known.sequence) if known is not None else bool(self._same_build_from)
        entry = self.captured.enter(call, known, self.calls, is_changed=is_changed)
        return entry is not None and entry.sequence > max(self.head.accepted, self.head.kept)

    def _has_ambiguous_result(self, call: Call) -> bool:
        """Whether an equal call has taken a stored result at this call's position. Either call could be the new one."""
        group, site = call.stem + call.digest, self.calls.get(call.row.key, call).site
        equal_calls = [
            it for key, it in self.calls.items() if key.rpartition(":")[0] == group and it.row.key in self.steps
        ]
        # the same call site: a loop has gained iterations
        if call.row.kind == "race" or all(it.site == site for it in equal_calls):
            return False
        taken = (self.steps[it.row.key] for it in equal_calls)
        return any(
            it.sequence >= max(call.position, self.head.accepted + 1) and it.place != "inserted"
            for it in taken
            if _may_share_function(it, call.row) and it.state == "succeeded" and it.packed != _NIL
        )

    def _has_ambiguous_function(self, call: Call) -> bool:
        """Whether another call with equal name and arguments has taken an entry that may belong to this call."""
        for key, other in self.calls.items():
            stored = self.steps.get(other.row.key)
            if stored is not None and key.rpartition(":")[0] == call.stem + call.digest:
                is_distinct = stored.function == other.row.function != call.row.function
                if not is_distinct and not is_same(other.function, call.function):
                    return True
                if stored.alias == call.row.alias != other.row.alias:
                    return True
        return False


def _may_share_function(stored: StepRow, new: StepRow) -> bool:
    """Whether two entries may have the same function. An entry may store none, as one with `name=` does."""
    return not stored.function or not new.function or stored.function == new.function


def _digest_of(step: StepRow) -> str:
    """Return the digest of the arguments from an entry's key, which ends with `:DIGEST:OCCURRENCE`."""
    return step.key.rsplit(":", 2)[1]


def _branch_of(call: Call) -> str:
    """Return the prefix of a call's key that names its race branch, or an empty string outside a race."""
    return call.stem[: call.stem.rfind("/") + 1]
