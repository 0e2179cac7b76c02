"""One supervision tree: which child stops or starts next, after each death. Pure.

The strategies, restart types and intensity are those of OTP's `supervisor`. Two rules are added for a cluster: the
pause before a restart grows, and the loss of a node does not count towards the intensity.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Literal

import msgspec

from fdn.errors import NotFound
from fdn.services.supervision.requests import ChildDeath, ChildInfo, ChildSpec, ChildState, DeathKind
from fdn.values.backoff import Backoff
from fdn.values.units import format_duration

__all__ = ("ChildRecord", "SupervisionTree", "TreeEntry", "scaled")


class ChildRecord(msgspec.Struct, omit_defaults=True):
    """The stored state of one child or supervisor.

    Attributes:
        node: The id of the node that has the child; `generation` counts that node's starts.
        run: Grows with each start of any child.
        then: What follows the end of a run that must stop; empty while the run may go on.
        due_at: The earliest start. Children with one due time start in order.
        recent: The times of a supervisor's last restarts.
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


class TreeEntry:
    """A child or a supervisor in its tree. `index` is its number among its copies.

    Attributes:
        identity: Equal in two descriptions of a tree if a change leaves this entry as it is, whatever the counts.
    """

    def __init__(self, spec: ChildSpec, parent: "TreeEntry | None" = None, index: int = 0) -> None:
        self.spec, self.parent, self.index, self.record = spec, parent, index, ChildRecord()
        name = spec.name if spec.count == 1 else f"{spec.name}.{index}"
        self.path: str = name if parent is None else f"{parent.path}/{name}"
        own = spec.name, index, spec.function, spec.arguments, spec.on, spec.match
        self.identity: tuple[object, ...] = own if parent is None else (parent.identity, *own)
        self.children: list[TreeEntry] = [TreeEntry(it, self, n) for it in spec.children for n in range(it.count)]

    def walk(self) -> "Iterator[TreeEntry]":
        """Yield this entry and all below it, in the order of their starts."""
        yield self
        for child in self.children:
            yield from child.walk()

    def leaves(self) -> "list[TreeEntry]":
        """Return the entries at or below this one that run a function."""
        return [each for each in self.walk() if each.spec.function]


class SupervisionTree:
    """Changes the entries' records. The caller stores `changed` and `deaths`, and empties both.

    Attributes:
        deaths_count: The number of the last death.
        pending: The root of a new description, until the children that it lacks have stopped.
    """

    def __init__(self, spec: ChildSpec, records: Mapping[str, ChildRecord], deaths_count: int = 0) -> None:
        self.root = TreeEntry(spec)
        self.entries = {each.path: each for each in self.root.walk()}
        self.leaves = self.root.leaves()
        for path, record in records.items():
            self.entries[path].record = record
        self.deaths_count = deaths_count
        self.pending: TreeEntry | None = None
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

    def on_death(self, child: TreeEntry, kind: DeathKind, reason: str, now: float) -> None:
        """Note the end of a run, and apply the supervisor's strategy."""
        record = self._edit(child)
        self._record_death(child, kind, reason, now)
        then, record.then, record.node, record.node_name = record.then, "", "", ""
        is_final = child.spec.restart == "temporary" or (child.spec.restart == "transient" and kind == "returned")
        record.state = then or ("ended" if is_final else "waiting")
        if not then and not is_final:
            self._restart(child, now, counts=kind != "lost")

    def stop(self) -> None:
        """End all children for good. The tree then counts as ended, even if it has failed."""
        self.pending = None
        for each in self.entries.values():
            if each.spec.function:
                self._take_down(each, "ended", 0.0)
            else:
                self._edit(each).state = "waiting"

    def change(self, spec: ChildSpec) -> None:
        """Stop the children that a new description lacks or changes. That restarts no sibling. `adopt` follows."""
        self.pending = TreeEntry(spec)
        kept = {each.identity for each in self.pending.leaves()}
        for each in self.leaves:
            if each.identity not in kept and each.record.node and not each.record.then:
                self._take_down(each, "waiting", 0.0)

    def adopt(self) -> bool:
        """Replace the entries by the pending ones, once no child must stop. Returns whether it has."""
        if self.pending is None or any(each.record.then for each in self.leaves):
            return False
        former = {each.identity: each for each in self.entries.values()}
        self.root, self.pending = self.pending, None
        self.entries, self.leaves = {each.path: each for each in self.root.walk()}, self.root.leaves()
        for each in self.entries.values():
            if (old := former.get(each.identity)) and (old.record.state != "failed" or old.spec == each.spec):
                each.record = old.record
        self.changed = dict.fromkeys(self.entries.values())
        return True

    def step(self, now: float, place: Callable[[TreeEntry], bool]) -> None:
        """Begin the next stops, or else the next starts. `place` gives a child's record a node, if one fits."""
        if leaving := [each for each in self.leaves if each.record.then]:
            for each in leaving:
                if _are_copies(each, leaving[-1]) and each.record.state != "stopping":
                    self._edit(each).state = "stopping"
            return
        first: dict[float, TreeEntry] = {}  # of the children that have not started, by due time
        for each in self.leaves:
            record = each.record
            if record.state in ("waiting", "starting"):
                is_next = _are_copies(first.setdefault(record.due_at, each), each)
                if record.state == "waiting" and is_next and record.due_at <= now and place(each):
                    self._edit(each).state = "starting"

    def describe(self) -> Iterator[ChildInfo]:
        """Yield each entry. A supervisor's state sums up its children."""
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

    def _restart(self, dead: TreeEntry, now: float, *, counts: bool) -> None:
        supervisor = dead.parent
        assert supervisor is not None
        spec, record = supervisor.spec, self._edit(supervisor)
        record.recent = [at for at in record.recent if now - at < spec.within_s] + [now] * counts
        if len(record.recent) > spec.restarts_max:
            self._escalate(supervisor, dead, now)
            return
        dead.record.restarts += 1
        pause_s = Backoff(spec.backoff_s, spec.backoff_max_s).pause_s(len(record.recent)) if counts else 0.0
        siblings = supervisor.children
        group = {"one_for_one": [dead], "one_for_all": siblings, "rest_for_one": siblings[siblings.index(dead) :]}
        for sibling in group[spec.strategy]:
            for leaf in sibling.leaves():
                is_final = sibling.spec.restart == "temporary" or (
                    leaf.spec.restart == "temporary" and leaf.record.node
                )
                if "ended" not in (leaf.record.state, leaf.record.then):
                    self._take_down(leaf, "ended" if is_final else "waiting", now + pause_s)

    def _escalate(self, supervisor: TreeEntry, dead: TreeEntry, now: float) -> None:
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
        else:
            self._restart(supervisor, now, counts=True)

    def _take_down(self, child: TreeEntry, then: Literal["waiting", "ended"], due_at: float) -> None:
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
        self.changed[entry] = None
        return entry.record


def scaled(spec: ChildSpec, path: str, count: int) -> ChildSpec:
    """Return a supervisor's description in which the child at `path` has `count` copies.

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


def _are_copies(one: TreeEntry, other: TreeEntry) -> bool:
    return one.spec is other.spec and one.parent is other.parent
