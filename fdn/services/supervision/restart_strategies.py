"""The restart logic of one supervision tree: which children stop and start after each death. Pure.

The strategies, restart types and restart intensity are those of OTP's `supervisor`. Two rules are added for a cluster:
restarts have exponential backoff, and the loss of a node does not count towards the intensity. A child may itself kill
its nodes, so from the third loss of a series, each one delays the restart. It also counts if it points to the child:
it has come soon after the child's start, or on another node than the last loss.

Children stop in reverse order and start in order, and no child starts while another must still stop. The copies of one
`count` start and stop together.

A child goes through these states, and has a run exactly while its record has a `node`:

- `waiting` becomes `starting` when `step` places the child on a node.
- `starting` becomes `running` when that node reports the run.
- `_take_down` only marks a run with `then`. When the child's turn comes, `step` makes it `stopping`.
- `on_death` ends a run in any state. The child takes the state in `then`, or else `waiting` or `ended` by its restart
  type.

A supervisor's own record is only ever `waiting` or `failed`.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Final, Literal

import msgspec

from fdn.errors import NotFound
from fdn.services.supervision.requests import ChildDeath, ChildInfo, ChildSpec, ChildState, DeathKind
from fdn.values.backoff import Backoff
from fdn.values.units import format_duration

__all__ = ("ChildRecord", "SupervisionTree", "TreeEntry", "scaled")

_LOSS_GAP_S: Final = 900.0  # the longest time between two losses of one series
_LOSSES_FREE: Final = 2  # the losses of a series that neither count nor pause
_LOSS_SOON_S: Final = 10.0  # a loss within this time of a child's start points to the child
_LOSS_PAUSE_S: Final = 10.0  # the pause after the next loss; it doubles up to `backoff_max`


class ChildRecord(msgspec.Struct, omit_defaults=True):
    """The stored state of one child or supervisor.

    Attributes:
        node: The id of the node that runs the child, or empty.
        generation: That node's generation when it got the child. Another generation means that the node has restarted.
        run: The run number, which grows with each start of any child.
        then: If the run must stop, the state that follows its end. Empty while the run may continue.
        due_at: The earliest start. Children with the same due time start in order.
        restarts: The number of restarts after the entry's own deaths.
        reason: The reason of the last death.
        recent: The times of a supervisor's last restarts.
        failures: The number of consecutive runs that have failed within the supervisor's window of their due time. A
            run fails if it raises, or if its loss counts.
        losses: The length of the last series of nodes that have died under the child.
        lost_at: The time of the last of these losses.
        lost_on: The name of the node of that loss.
        started_at: The time at which the last run was placed.
    """

    state: ChildState = "waiting"
    node: str = ""
    node_name: str = ""
    generation: int = 0
    run: int = 0
    then: Literal["", "waiting", "ended"] = ""
    due_at: float = 0.0
    restarts: int = 0
    reason: str = ""
    recent: list[float] = []
    failures: int = 0
    losses: int = 0
    lost_at: float = 0.0
    lost_on: str = ""
    started_at: float = 0.0

    def recent_losses(self, now: float) -> int:
        """Return the length of the present series of losses."""
        return self.losses if now - self.lost_at < _LOSS_GAP_S else 0


class TreeEntry:
    """A child or a supervisor in its tree. `index` is its number among its copies.

    Attributes:
        identity: Matches the entry across two specifications of a tree if a change leaves it as it is. Counts do not
            matter.
        position: Sorts the entries in start order. The copies of one child have equal positions.
    """

    def __init__(
        self, spec: ChildSpec, parent: "TreeEntry | None" = None, index: int = 0, position: tuple[int, ...] = ()
    ) -> None:
        self.spec, self.parent, self.index, self.record = spec, parent, index, ChildRecord()
        self.position = position
        name = spec.name if spec.count == 1 else f"{spec.name}.{index}"
        self.path: str = name if parent is None else f"{parent.path}/{name}"
        own = spec.name, index, spec.function, spec.arguments, spec.on, spec.match
        self.identity: tuple[object, ...] = own if parent is None else (parent.identity, *own)
        self.children: list[TreeEntry] = [
            TreeEntry(it, self, n, (*position, place) if it.function else (*position, place, n))
            for place, it in enumerate(spec.children)
            for n in range(it.count)
        ]

    def walk(self) -> "Iterator[TreeEntry]":
        """Yield this entry and all below it, in start order."""
        yield self
        for child in self.children:
            yield from child.walk()

    def leaves(self) -> "list[TreeEntry]":
        """Return the entries at or below this one that run a function."""
        return [each for each in self.walk() if each.spec.function]

    def recent_failures(self, now: float) -> int:
        """Return the number of consecutive failed runs, or 0 if the last run has outlasted the supervisor's window."""
        assert self.parent is not None
        return self.record.failures if now - self.record.due_at < self.parent.spec.within_s else 0


class SupervisionTree:
    """The state machine of one tree. It changes the entries' records.

    After each call, the caller stores `changed` and `deaths`, and empties both.

    Attributes:
        deaths_count: The number of the last death.
        pending: The root of a new specification, until the children that it drops or changes have stopped.
        changed: The entries whose records have changed.
        deaths: The new deaths.
    """

    def __init__(self, spec: ChildSpec, records: Mapping[str, ChildRecord], deaths_count: int = 0) -> None:
        self.root = TreeEntry(spec)
        self.entries = {each.path: each for each in self.root.walk()}
        self.leaves = self.root.leaves()
        for path, record in records.items():
            self.entries[path].record = record
        self.deaths_count = deaths_count
        self.pending: TreeEntry | None = None
        # a dict as an ordered set
        self.changed: dict[TreeEntry, None] = {}
        self.deaths: list[ChildDeath] = []

    @property
    def has_ended(self) -> bool:
        """Whether no child runs, or will run again."""
        return all(each.record.state == "ended" for each in self.leaves)

    def on_started(self, child: TreeEntry) -> None:
        """Note that the child's node has begun the run."""
        if child.record.state == "starting":
            self._edit(child).state = "running"

    def on_node_death(self, child: TreeEntry, reason: str, now: float) -> None:
        """Note that the child's node has ended without a drain."""
        record = self._edit(child)
        record.losses = record.recent_losses(now) + 1
        points_to_child = now - record.started_at < _LOSS_SOON_S or record.lost_on not in ("", record.node_name)
        record.lost_at = now
        record.lost_on = record.node_name
        is_awaited = record.then == "waiting"
        self.on_death(child, "lost", reason, now, is_suspect=points_to_child and record.losses > _LOSSES_FREE)
        if is_awaited and _paused_until(child) > record.due_at:  # a sibling's death has set an earlier restart
            self._restart(child, now, counts=False, losses=record.failures)

    def on_death(self, child: TreeEntry, kind: DeathKind, reason: str, now: float, *, is_suspect: bool = False) -> None:
        """Note the end of a run, and apply the supervisor's strategy. A suspect run may have killed its node."""
        record = self._edit(child)
        self._record_death(child, kind, reason, now)
        record.failures = child.recent_failures(now) + 1 if kind == "raised" or is_suspect else 0
        then, record.then, record.node, record.node_name = record.then, "", "", ""
        is_final = child.spec.restart == "temporary" or (child.spec.restart == "transient" and kind == "returned")
        record.state = then or ("ended" if is_final else "waiting")
        # A run with `then` was told to stop, so its end restarts nothing.
        if not then and not is_final:
            self._restart(child, now, counts=kind != "lost", losses=record.failures if is_suspect else 0)

    def stop(self) -> None:
        """End all children for good. The tree then counts as ended, even if it has failed."""
        self.pending = None
        for each in self.entries.values():
            if each.spec.function:
                self._take_down(each, "ended", 0.0)
            else:
                self._edit(each).state = "waiting"

    def change(self, spec: ChildSpec) -> None:
        """Begin a change: stop the children that the new specification drops or changes.

        Their ends restart no sibling. `apply_pending` completes the change.
        """
        self.pending = TreeEntry(spec)
        kept = {each.identity for each in self.pending.leaves()}
        for each in self.leaves:
            if each.identity not in kept and each.record.node and not each.record.then:
                self._take_down(each, "waiting", 0.0)

    def apply_pending(self) -> bool:
        """Replace the entries by the pending ones, once no child must still stop. Return whether it did."""
        if self.pending is None or any(each.record.then for each in self.leaves):
            return False
        former = {each.identity: each for each in self.entries.values()}
        self.root, self.pending = self.pending, None
        self.entries, self.leaves = {each.path: each for each in self.root.walk()}, self.root.leaves()
        for each in self.entries.values():
            # A failed supervisor starts afresh if its specification has changed.
            old = former.get(each.identity)
            if old and (old.record.state != "failed" or old.spec.without_notes() == each.spec.without_notes()):
                each.record = old.record
        self.changed = dict.fromkeys(self.entries.values())
        return True

    def step(self, now: float, place: Callable[[TreeEntry], bool]) -> None:
        """Begin the next stops, or else the next starts. `place` assigns a child to a node, or returns False."""
        if leaving := [each for each in self.leaves if each.record.then]:
            for each in leaving:
                # Only the last child stops now, together with its copies.
                if _are_copies(each, leaving[-1]) and each.record.state != "stopping":
                    self._edit(each).state = "stopping"
            return
        first: dict[float, TreeEntry] = {}  # by due time: the first child that is not running yet
        for each in self.leaves:
            record = each.record
            if record.state in ("waiting", "starting"):
                is_next = _are_copies(first.setdefault(record.due_at, each), each)
                if record.state == "waiting" and is_next and record.due_at <= now and place(each):
                    self._edit(each).state = "starting"
                    record.started_at = now

    def describe(self) -> Iterator[ChildInfo]:
        """Yield a `ChildInfo` for each entry. A supervisor's state summarises those of its children."""
        for each in self.entries.values():
            record, state = each.record, each.record.state
            if not each.spec.function and state != "failed":
                states = {leaf.record.state for leaf in each.leaves()}
                order: tuple[ChildState, ...] = ("stopping", "starting", "running", "waiting", "ended")
                state = next(it for it in order if it in states)
            runs = each.spec.function or each.spec.strategy
            yield ChildInfo(
                path=each.path,
                runs=runs,
                state=state,
                node=record.node_name,
                restarts=record.restarts,
                reason=record.reason,
            )

    def _restart(self, dead: TreeEntry, now: float, *, counts: bool, losses: int = 0) -> None:
        """Apply the supervisor's strategy to a dead entry, or escalate if the intensity is exceeded.

        `counts` says whether this death counts towards the intensity and the backoff. `losses` is the number of the
        entry's consecutive losses that count. They stay outside the window, which their pauses alone could fill.
        """
        supervisor = dead.parent
        assert supervisor is not None
        spec, record = supervisor.spec, self._edit(supervisor)
        # This death is added only if it `counts`.
        record.recent = [at for at in record.recent if now - at < spec.within_s] + [now] * counts
        if len(record.recent) + losses > spec.restarts_max:
            self._escalate(supervisor, dead, now, losses)
            return
        dead.record.restarts += 1
        backoff_s = Backoff(spec.backoff_s, spec.backoff_max_s).delay_s(len(record.recent)) if counts else 0.0
        siblings = supervisor.children
        group = {"one_for_one": [dead], "one_for_all": siblings, "rest_for_one": siblings[siblings.index(dead) :]}
        due_at = max(now + backoff_s, *(_paused_until(leaf) for it in group[spec.strategy] for leaf in it.leaves()))
        for sibling in group[spec.strategy]:
            for leaf in sibling.leaves():
                # A temporary sibling is never restarted. Neither is a temporary child below it that already has a run.
                is_final = sibling.spec.restart == "temporary" or (
                    leaf.spec.restart == "temporary" and leaf.record.node
                )
                if "ended" not in (leaf.record.state, leaf.record.then) or _runs_again(leaf, supervisor):
                    self._take_down(leaf, "ended" if is_final else "waiting", due_at)

    def _escalate(self, supervisor: TreeEntry, dead: TreeEntry, now: float, losses: int) -> None:
        """Let a supervisor give up: stop everything below it, and apply its parent's strategy.

        A root or a temporary supervisor fails for good instead.
        """
        spec = supervisor.spec
        reason = f"more than {spec.restarts_max} restarts within {format_duration(spec.within_s)}"
        self._record_death(supervisor, "escalated", f"{reason}; {dead.path}: {dead.record.reason}"[:1000], now)
        is_final = supervisor.parent is None or spec.restart == "temporary"
        for each in supervisor.walk():
            if each.spec.function:
                self._take_down(each, "ended" if is_final else "waiting", now)
            else:
                self._edit(each).recent, each.record.state = [], "waiting"
        if is_final:
            supervisor.record.state = "failed"
            self.pending = self.pending if supervisor.parent else None
        else:  # each loss beyond this supervisor's limit is one death for its parent
            self._restart(supervisor, now, counts=not losses, losses=losses and max(1, losses - spec.restarts_max))

    def _take_down(self, child: TreeEntry, then: Literal["waiting", "ended"], due_at: float) -> None:
        """Put a child into the state `then`: at once if it has no run, and otherwise after its run has stopped."""
        record = self._edit(child)
        record.due_at = due_at
        if record.node:
            record.then = then
        else:
            record.state = then

    def _record_death(self, entry: TreeEntry, kind: DeathKind, reason: str, now: float) -> None:
        self.deaths_count += 1
        record = self._edit(entry)
        record.reason, number = reason, self.deaths_count
        death = ChildDeath(number=number, path=entry.path, kind=kind, reason=reason, node=record.node_name, at=now)
        self.deaths.append(death)

    def _edit(self, entry: TreeEntry) -> ChildRecord:
        """Return an entry's record, and mark it as changed."""
        self.changed[entry] = None
        return entry.record


def scaled(spec: ChildSpec, path: str, count: int) -> ChildSpec:
    """Return a supervisor's specification in which the child at `path` has `count` copies.

    Raises:
        NotFound: No child has this path.
    """
    name, _, rest = path.partition("/")
    if not any(each.name == name for each in spec.children):
        names = ", ".join(each.name for each in spec.children) or "no children"
        raise NotFound(f"{spec.name} has no child named {name!r}", hint=f"it has {names}")

    def changed(child: ChildSpec) -> ChildSpec:
        return scaled(child, rest, count) if rest else msgspec.structs.replace(child, count=count)

    return msgspec.structs.replace(spec, children=tuple(changed(it) if it.name == name else it for it in spec.children))


def _paused_until(child: TreeEntry) -> float:
    """Return the earliest restart that a child's losses allow."""
    assert child.parent is not None
    if (excess := child.record.losses - _LOSSES_FREE) <= 0:
        return 0.0
    return child.record.lost_at + Backoff(_LOSS_PAUSE_S, child.parent.spec.backoff_max_s).delay_s(excess)


def _runs_again(child: TreeEntry, supervisor: TreeEntry) -> bool:
    """Return whether a child has returned, and starts again with its siblings below `supervisor`."""
    above = child.parent
    while above is not None and above is not supervisor and above.spec.restart != "temporary":
        above = above.parent
    return above is supervisor and child.spec.restart == "transient" and child.record.state == "ended"


def _are_copies(one: TreeEntry, other: TreeEntry) -> bool:
    return one.spec is other.spec and one.parent is other.parent
