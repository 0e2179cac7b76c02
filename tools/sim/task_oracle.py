"""The names of `sim tasks`, and the checks of their promises.

The checks read two records that the engine does not write: the runs that the functions note, and the committed rows.
"""

import collections
import dataclasses
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from fdn.services.tasks.records import SEPARATOR, QueueRow, TaskRecord
from fdn.services.tasks.requests import ENDED
from tools.sim.task_cluster import TaskNode

__all__ = ("OPTIONS", "NotedRun", "TaskOracle")

_STARTS_PER_S: Final = 4
_TICK_S: Final = 1e-5
OPTIONS: Final[Mapping[str, dict[str, Any]]] = {
    "plain": {"slots": 2},
    "limited": {"concurrency": 2},
    "keyed": {"concurrency": 1, "per": "user"},
    "paced": {"rate": _STARTS_PER_S, "every": 1.5},
    "ordered": {"per": "user", "ordered": True, "expires": 6},
    "lanes": {"per": "user", "key_rate": _STARTS_PER_S},
    "left": {"concurrency": 2, "shared": "both"},
    "right": {"concurrency": 2, "shared": "both"},
    "unique": {"unique": "user"},
    "debounced": {"unique": "user", "debounce": 0.2, "per": "user", "fair": True},
    "expiring": {"concurrency": 1, "expires": 0.9},
    "tree": {},  # its tasks wait for tasks of their own name
    "knot": {"concurrency": 2},  # its tasks do that too, and can deadlock
    "rolled": {"concurrency": 3, "every": 2.5},  # the next version has no options, and one more parameter
    "long": {},
}
_RUNS_MAX: Final = {"limited": 2, "left": 2, "right": 2, "expiring": 1, "knot": 2}
_ONE_FOR_EACH_USER: Final = ("keyed", "ordered", "unique", "debounced")
_decode_record = msgspec.msgpack.Decoder(TaskRecord).decode
_decode_row = msgspec.msgpack.Decoder(QueueRow).decode


@dataclasses.dataclass(eq=False)
class NotedRun:
    """One call of a task's function."""

    id: str
    name: str
    user: str
    node: TaskNode
    deaths: int

    @property
    def counts(self) -> bool:
        """A node that was taken for dead may still run code, which the limits cannot include."""
        return self.node.is_up and self.node.deaths == self.deaths

    @property
    def limit(self) -> str:
        """The name under which the run counts towards `concurrency`."""
        return str(OPTIONS[self.name].get("shared", self.name))


class TaskOracle:
    """Collects the broken promises.

    Attributes:
        running: The calls that go on.
        returned: The task of each result that a function has returned.
        records: The name and the committed record of each task.
        rows: The committed row of each name.
        changed_at: The time of the last committed change of a name's records.
        deaths: The number of times that a node was killed or cut off.
    """

    def __init__(self) -> None:
        self.violations: list[str] = []
        self.running: list[NotedRun] = []
        self.returned: dict[int, str] = {}
        self.records: dict[str, tuple[str, TaskRecord]] = {}
        self.rows: dict[str, QueueRow] = {}
        self.changed_at: dict[str, float] = {}
        self.deaths = 0
        self._starts: dict[tuple[str, str], dict[int, float]] = collections.defaultdict(dict)  # by name, key and token

    def check(self, holds: object, violation: str) -> None:
        """Note a violation unless its condition holds."""
        if not holds:
            self.violations.append(violation)

    def on_run(self, run: NotedRun) -> None:
        """Check the start of a call against the calls that go on."""
        others = [it for it in self.running if it.counts and it.limit == run.limit and run.counts]
        schedule, is_scheduled, _ = run.id.partition("@")
        overlaps = is_scheduled and any(it.id.startswith(f"{schedule}@") for it in others)
        shares_key = run.name in _ONE_FOR_EACH_USER and any(it.user == run.user for it in others)
        self.check(all(it.id != run.id for it in others), f"limit: {run.id} runs twice at once")
        self.check(len(others) < _RUNS_MAX.get(run.name, 1000), f"limit: {run.id} is one run of {run.limit} too many")
        self.check(not shares_key, f"limit: {run.id} shares its key")
        self.check(not overlaps, f"limit: {run.id} overlaps")
        self.running.append(run)

    def on_commit(self, changes: Mapping[str, bytes | None], now: float) -> None:
        """Check the rows of one write."""
        stored = {key: value for key, value in changes.items() if value is not None}
        self.rows |= {key[2:]: _decode_row(value) for key, value in stored.items() if key.startswith("n/")}
        for key, value in stored.items():
            if key.startswith("r/"):
                self._on_record(key.partition(SEPARATOR)[2], _decode_record(value), now)
        if "n/ordered" in stored:
            begun = [it for it in self.unfinished("ordered") if it.started_at]
            self.check(len({it.key for it in begun}) == len(begun), f"limit: {[it.id for it in begun]} overtake")
        if "n/unique" in stored:
            keys = [it.unique for it in self.unfinished("unique") if it.unique and not it.schedule]
            self.check(len(set(keys)) == len(keys), "limit: two unfinished tasks have one unique key")

    def unfinished(self, name: str) -> list[TaskRecord]:
        """Return the committed tasks of a name that have not ended."""
        return [it for of, it in self.records.values() if of == name and it.state not in ENDED]

    def check_rows(self, rows: Mapping[str, bytes]) -> None:
        """Check that the counts and indexes agree with the records."""
        indexed = sum(key.startswith("i/") for key in rows)
        self.check(indexed == len(self.records), f"{indexed} index rows for {len(self.records)} records")
        for name, row in self.rows.items():
            states = collections.Counter(it.state for of, it in self.records.values() if of == name)
            self.check(+collections.Counter(row.counts) == states, f"{name} counts {row.counts}, and has {states}")
            kinds = ("front", "unique", "late", "b", "q")
            left = [key for key in rows if key.startswith(tuple(f"{it}/{name}{SEPARATOR}" for it in kinds))]
            is_idle = not any(of == name and (it.holder or it.state not in ENDED) for of, it in self.records.values())
            self.check(not (is_idle and left), f"{name} has no unfinished task, and keeps the rows {left}")

    def _on_record(self, name: str, record: TaskRecord, now: float) -> None:
        former = self.records.get(record.id, (name, record))[1]
        self.records[record.id] = name, record
        if "@" not in record.id:  # a schedule that goes on must not hide a task that stands still
            self.changed_at[name] = now
        is_kept = (former.state, former.result) == (record.state, record.result)
        self.check(former.state not in ENDED or is_kept, f"two results: {record.id} changed after {former.state}")
        self.check(record.crashes <= self.deaths, f"{record.id} counts {record.crashes} of {self.deaths} deaths")
        if record.state == "succeeded":
            is_own = self.returned.get(msgspec.msgpack.decode(record.result)) == record.id
            self.check(is_own, f"two results: no run of {record.id} returned its result")
        if record.holder and record.stamp not in (starts := self._starts[name, record.key]):
            starts[record.stamp] = at = record.started_at
            recent = sum(it > at - 1 + _TICK_S for it in starts.values())
            self.check(name not in ("paced", "lanes") or recent <= _STARTS_PER_S, f"limit: {recent} starts of {name}")
            self.check(not 0 < self.rows[name].paused_at < at, f"limit: {record.id} starts in a pause")
            self.check(not 0 < record.expires_at < at - _TICK_S, f"limit: {record.id} starts after its expiry")
