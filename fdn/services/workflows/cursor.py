"""Matches the operations of one pass through a workflow's code with the entries of its history.

An entry is *unmatched* until the code calls it. It is *ahead* while it is younger than every outcome that the code has
received. Unchanged code has matched every entry by the time that it waits for something new, unless a clock or a cache
lets it pass over one.
"""

import contextvars
import itertools
import math
from collections.abc import Iterable
from typing import Any, Final

from fdn.messages.payloads import PLAIN
from fdn.services.tasks.records import BEFORE, FORMER, MARKER, FlowRow, StepRow
from fdn.services.workflows.branches import RaceOwners
from fdn.services.workflows.calls import Call, are_related, former_digests, function_of, is_replaced, is_same

__all__ = ("FlowCursor",)

_EFFECTS: Final = ("step", "child")  # the kinds of entries that an edit may turn into each other
_NIL: Final = b"\xc0"
# An inserted entry is younger than the entries after it. So its branch lags behind the others, and counts for itself.
_lagging: contextvars.ContextVar[int | None] = contextvars.ContextVar("fdn_flow_position", default=None)


class FlowCursor:
    """The entries of one workflow, and how far one pass has followed them.

    Attributes:
        steps: The entries, by key.
        unmatched: The entries that the code has not called, by key, the oldest first.
        calls: The call that has taken each key.
        counted: The number of calls, without those that changed code has inserted.
        reached: The highest sequence number among the outcomes that the code has received.
        now: The leader's time when the entries were read, or 0.
    """

    def __init__(self, head: FlowRow, steps: Iterable[StepRow], build: str, now: float = 0.0) -> None:
        self.head = head
        self.now = now
        self.steps = {it.key: it for it in sorted(steps, key=lambda it: it.sequence)}
        self.unmatched = {key: it for key, it in self.steps.items() if not key.startswith(("undo/", FORMER))}
        self.calls: dict[str, Call] = {}
        self.counted = 0
        self.races = RaceOwners(self.steps.values())
        self._unclaimed = dict(head.origins)
        for key, step in self.unmatched.items() if head.origins else ():
            if not key.startswith(BEFORE):
                self._unclaimed.pop(head.origin_of(step), None)
        self._first_free: dict[str, int] = {}
        # An operator has accepted the older entries, or a retry has removed an outcome that led to them.
        self._excused = max(head.accepted, head.rewound)
        self._own_from = max(self._excused, head.built_from) if head.build == build else math.inf
        self._passed = 0  # by outcomes that were stored while nothing was ahead
        self.reached = 0  # also by outcomes of code that has left the history's path

    def begin(self) -> None:
        """Prepare the present task for a pass."""
        _lagging.set(None)
        self.races.begin()

    def enter(self, call: Call) -> None:
        """Give a call the key of the first occurrence that no earlier call, other function or other branch has."""
        row, group = call.row, f"{call.stem}{call.digest}:"
        first = self._first_free.get(group, 1)
        while f"{group}{first}" in self.calls:
            first = self._first_free[group] = first + 1
        self.races.note_branch()
        race = row.races.rpartition("/")[2] if row.kind == "race" else ""
        for occurrence in itertools.count(first):
            row.key = f"{group}{occurrence}"
            is_free = row.key not in self.calls and _fits(self.steps.get(row.key, row), row)
            if is_free and not (race and self.races.is_foreign(row.key, race, self.calls)):
                break
        self.calls[row.key] = call
        call.number = len(self.calls)
        call.position = self._passed if (own := _lagging.get()) is None else own
        self.counted += 1
        if self.head.origins and row.kind == "step" and row.key not in self.steps:
            row.origin = self._claim_origin(call)

    def match(self, call: Call, key: str) -> StepRow | None:
        """Return the entry with a key, which from now on is the call's key."""
        call.row.key = key
        self.unmatched.pop(key, None)
        if (known := self.steps.get(key)) is not None:
            self.place(call, known.place)
            call.row.origin = known.origin
        return known

    def place(self, call: Call, place: str) -> None:
        """Note how a call lies to the history's path."""
        self.counted += (call.row.place == "inserted") - (place == "inserted")
        call.row.place = place

    def deliver(self, call: Call, outcome: StepRow) -> None:
        """Note that the code receives an outcome."""
        own = _lagging.get()
        if call.row.place == "inserted":
            _lagging.set(call.position)
            return
        self.reached = max(self.reached, outcome.sequence)
        if not call.row.place:
            self._passed = max(self._passed, outcome.sequence)
            if own is not None:
                _lagging.set(max(own, outcome.sequence))

    # -- judgements

    def ahead(self) -> list[StepRow]:
        """Return the entries that the code must still reach to catch up."""
        return self._unmatched_after(self.reached)

    def is_own(self, sequence: int) -> bool:
        """Return whether this very build has run the code that follows an outcome, and no operator has excused it."""
        return sequence > self._own_from or not self._own_from

    def is_astray(self) -> bool:
        """Return whether the code goes on without the youngest entries of its history."""
        return bool(self._unmatched_after(self._passed))

    def is_doubtful(self, call: Call) -> bool:
        """Return whether a new call needs a rehearsal. Other branches may have passed the entries that follow it."""
        after = max(call.position, self.head.accepted)
        is_before_intact = any(after < it.sequence <= self.head.intact for it in self.unmatched.values())
        return bool(is_before_intact or self._unmatched_after(call.position) or self.namesakes(call))

    def namesakes(self, call: Call) -> list[StepRow]:
        """Return the unmatched entries with a call's name, and with its kind or one that it may have had."""
        kinds = _EFFECTS if call.row.kind in _EFFECTS else (call.row.kind,)
        return [it for it in self.unmatched.values() if it.name == call.row.name and it.kind in kinds]

    def predecessor(self, call: Call) -> StepRow | None:
        """Return an unmatched entry that is this call in another spelling, or whose result an operator has kept."""
        if call.row.kind == "race":  # its branches already run under its own key
            return None
        if namesakes := self.namesakes(call):
            digests = {call.digest, call.row.alias, *former_digests(call.row.name, call.arguments)} - {""}
            for it in namesakes:
                is_equal = it.key.startswith(call.stem) and not digests.isdisjoint((_digest_of(it), it.alias))
                if is_equal and (_fits(it, call.row) or not is_replaced(it.function, call.function)):
                    return it
        kept = (it for it in (*namesakes, *self._renamed(call)) if call.position < it.sequence <= self.head.kept)
        return next((it for it in kept if it.kind == call.row.kind or not it.is_open), None)

    def misfit(self, call: Call, *, is_inserted: bool, is_admitted: bool) -> str:
        """Return why a new call may repeat a stored one. Ask at the end of a rehearsal."""
        name, accepted = call.row.name, self.head.accepted
        if not is_admitted and self._has_lost(call.row):  # only a background task outlives its lost branch
            return ""
        for it in self.namesakes(call):
            is_beside = it.key.startswith(call.stem)  # in one branch with the call, which runs although that has lost
            if self._has_lost(it) and _digest_of(it) != call.digest and not is_beside:  # a loser stops at an added step
                continue
            if it.sequence > accepted and (is_inserted or it.sequence > call.position):
                if it.kind != call.row.kind:
                    return f"the code calls {name} as a {call.row.kind}, and its history has a {it.kind}"
                if not it.key.startswith(call.stem) and _digest_of(it) == call.digest:
                    return f"the code has moved the {it.kind} {name} into, out of or within a race"
                what = "another function" if not _fits(it, call.row) else "other arguments"
                return f"the code calls the step {name} with {what} than its history has"
        if renamed := next((it for it in self._renamed(call) if it.sequence > accepted), None):
            return f"the code calls the {call.row.kind} {name} in place of {renamed.name}, with the same arguments"
        if is_inserted and self._has_doubtful_twin(call):
            return f"the code calls two functions as the step {name}, and the history does not tell which one has run"
        if is_inserted and self._may_own_result(call):
            return f"the code has one more call of the {call.row.kind} {name}, and another may have taken its result"
        skipped = self._unmatched_after(call.position)
        marker = next((it for it in skipped if it.key.startswith(MARKER)), None)
        if marker is not None and any(it.kind != "signal" and not it.key.startswith(MARKER) for it in skipped):
            return f"the code lacks the marker {marker.name}, and does not call the steps behind it"
        return ""

    def cut_short(self, *, restarts: bool, goes_on: bool = False) -> str:
        """Return why the code must not end here: it would drop a signal, strand an effect, or repeat a step.

        `goes_on` says that the code receives an outcome before its end that is younger than the whole history.
        """
        called = {(it.row.kind, it.row.name) for it in self.calls.values()}
        skipped = self._unmatched_after(self._passed)
        # Code that has only lost a step still reaches the wait after it, or goes on with new steps.
        leaves_wait = any(it.is_open for it in skipped)
        for it in skipped:
            is_looped = (it.kind, it.name) in called
            is_lost = (is_looped or restarts) if it.kind == "signal" else (is_looped and restarts)
            is_done = it.has_effect or (it.is_owed_if_done and it.is_open)
            is_effect = it.kind in _EFFECTS and not it.key.startswith(MARKER) and not self._has_lost(it)
            is_stranded = is_effect and (leaves_wait or (it.has_undo and it.sequence > self.reached and not goes_on))
            if is_done and (is_lost or is_stranded):
                return f"the code {'restarts' if restarts else 'ends'} before the {it.kind} {it.name} of its history"
        return ""

    def skipped_own(self, new: Iterable[Call] = ()) -> tuple[list[StepRow], list[StepRow]]:
        """Return the unmatched entries that this very build has stored: the harmless ones, and the others.

        A finished step is harmless if it has no undo, and if a later outcome precedes the code's new calls.
        """
        # A race and a marker replace no step, and a race begins before its branches' entries.
        positions = (it.position for it in new if it.row.kind != "race" and it.stem != MARKER)
        passed = min(positions, default=self.reached)
        harmless, others = list[StepRow](), list[StepRow]()
        for it in self.unmatched.values():
            if it.sequence > self._own_from and it.is_read is not False:
                is_passed = it.kind == "step" and not (it.is_open or it.has_undo) and it.sequence < passed
                (harmless if is_passed or self._is_past_sleep(it) else others).append(it)
        return harmless, others

    def _is_past_sleep(self, step: StepRow) -> bool:
        """Whether this very build has stored a sleep that is over, such as one until a time on the clock."""
        is_over = not step.is_open or step.due_at <= self.now + 1e-6
        return step.kind == "sleep" and is_over and step.sequence > self._own_from

    def _has_lost(self, step: StepRow) -> bool:
        """Whether an entry lies in a branch that has lost a race."""
        parts = step.key.removeprefix(BEFORE).split("/")
        races = ((self.steps.get("/".join(parts[:at])), parts[at]) for at in range(1, len(parts), 2))
        return any(race and race.kind == "race" and str(PLAIN.decode(race.packed)) != place for race, place in races)

    def _claim_origin(self, call: Call) -> str:
        """Return the origin that a call had before a retry, a new one if its usual one was another call's, or none."""
        usual, identity = self.head.origin_of(call.row), call.row.identity
        if former := [origin for origin, it in self._unclaimed.items() if it == identity]:
            del self._unclaimed[claimed := usual if usual in former else former[0]]
            return claimed
        owner = self.head.origins[usual].rpartition("\n")[2] if usual in self.head.origins else None
        is_taken = owner is not None and (owner == call.row.function or is_replaced(owner, call.function))
        return f"{usual}\n{call.row.function}" if is_taken else ""

    def _unmatched_after(self, sequence: int) -> list[StepRow]:
        after = max(sequence, self._excused)
        return [it for it in self.unmatched.values() if it.sequence > after and not self._is_past_sleep(it)]

    def _renamed(self, call: Call) -> list[StepRow]:
        """Return the unmatched steps and children with a call's arguments whose function the call replaces."""
        if not call.row.function and call.row.kind != "child":
            return []
        module = getattr(call.function, "__module__", "")
        return [
            it
            for it in self.unmatched.values()
            if it.kind in _EFFECTS
            and it.sequence > call.position
            and it.key.startswith(f"{_branch_of(call)}{it.kind}:")
            if it.name != call.row.name and _digest_of(it) == call.digest and not it.is_named
            if _is_succeeded_by(it, call, function_of(it.function or f"{module}:{it.name}"))
        ]

    def _may_own_result(self, call: Call) -> bool:
        """Whether an equal call has taken an entry that lies where this call is. Either call may be the new one."""
        group, site = call.stem + call.digest, self.calls.get(call.row.key, call).site
        twins = [it for key, it in self.calls.items() if key.rpartition(":")[0] == group and it.row.key in self.steps]
        if call.row.kind == "race" or all(it.site == site for it in twins):  # a loop has got more turns
            return False
        taken = (self.steps[it.row.key] for it in twins)
        return any(
            it.sequence >= max(call.position, self.head.accepted + 1) and it.place != "inserted"
            for it in taken
            if _fits(it, call.row) and it.state == "succeeded" and it.packed != _NIL
        )

    def _has_doubtful_twin(self, call: Call) -> bool:
        """Whether another call with equal name and arguments has taken an entry that may belong to this call."""
        for key, twin in self.calls.items():
            stored = self.steps.get(twin.row.key)
            if stored is not None and key.rpartition(":")[0] == call.stem + call.digest:
                is_told = stored.function == twin.row.function != call.row.function
                if not is_told and not is_same(twin.function, call.function):
                    return True
                if stored.alias == call.row.alias != twin.row.alias:
                    return True
        return False


def _fits(stored: StepRow, new: StepRow) -> bool:
    """Whether two entries may have the same function. Version 0.2.0 stores none, and `name=` replaces it."""
    return not stored.function or not new.function or stored.function == new.function


def _is_succeeded_by(stored: StepRow, call: Call, former: Any) -> bool:
    """Whether an entry's function `former` is gone, or a child is or was another way to run it."""
    if former is not None and "child" in (stored.kind, call.row.kind) and are_related(former, call.function):
        return True
    return former in (None, call.function) and not is_replaced(stored.function, call.function)


def _digest_of(step: StepRow) -> str:
    return step.key.rsplit(":", 2)[1]


def _branch_of(call: Call) -> str:
    return call.stem[: call.stem.rfind("/") + 1]
