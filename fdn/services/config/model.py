"""The stored data of the live configuration, and the pure transitions from one release to the next.

A *key* is a path in the cluster layer, or `path@NODE` in the node layer. `UNSET` stands for a key without a value. A
*boot* is a string that identifies one incarnation of a node. The *healer* is the self-healing part, which may take a
harmful release back.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, Literal, TypeAlias

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from fdn.keys.sealed_secrets import is_sealed, seal

__all__ = (
    "CLUSTER_WIDE",
    "DRIFT_ENDED",
    "DRIFT_REPAIR",
    "HEALER",
    "HEALER_EXPERIMENT",
    "ROLLBACK_TO",
    "ROLLED_BACK_BY",
    "AssignedValue",
    "Authorship",
    "ConfigHead",
    "ConfigOverride",
    "ConfigState",
    "ConfigTrial",
    "EventualEdit",
    "Experiment",
    "HeadUpdate",
    "LearningPlan",
    "MergeConflict",
    "StoredRelease",
    "ValueChange",
    "changes_between",
    "end_trial",
    "next_release",
    "path_of",
    "value_at",
    "with_trial",
)

HEALER: Final = "healer"  # the author of the healer's releases
# Rollbacks are marked by these text prefixes, which are part of the stored format.
ROLLBACK_TO: Final = "rollback to release "  # prefix of a rollback's `why`
ROLLED_BACK_BY: Final = "rolled back by "  # prefix of the `evidence` of a trial that a rollback has ended
DRIFT_REPAIR: Final = "; until the local values agree"  # suffix of the `why` of a release against drift
DRIFT_ENDED: Final = "the local values agree again"  # the `why` of the release that ends a drift repair
TUNED_PATHS: Final = "fdn_tuning."  # prefix of the paths that self-tuning releases
TUNER_REASON: Final = "self-tuning "  # part of the `why` of each release by self-tuning
DISPLACED: Final = "displaced by an operator's change"  # the `evidence` of an automatic trial that has given way
CLUSTER_WIDE: Final = "/all"  # suffix of the id of an override that also covers the nodes that have not answered


class Authorship(msgspec.Struct, frozen=True, omit_defaults=True):
    """The author, reason and time of a change.

    Attributes:
        author: The name of the author.
        why: The author's reason.
        at: The wall time of the change.
        reached: The number of nodes that validated the change. The merge policy `majority` compares it.
        never_take_back: Whether the healer is forbidden to take the change back.
    """

    author: str = ""
    why: str = ""
    at: float = 0.0
    reached: int = 0
    never_take_back: bool = False

    @property
    def is_drift_repair(self) -> bool:
        """Whether the change lasts only while the nodes' local values differ."""
        return self.why.endswith(DRIFT_REPAIR)

    @property
    def is_drift_end(self) -> bool:
        """Whether the change ends a drift repair."""
        return self.author == HEALER and self.why == DRIFT_ENDED


class AssignedValue(msgspec.Struct, frozen=True):
    """A stored value, and the release that set it."""

    value: Any
    release: int
    by: Authorship


class ValueChange(msgspec.Struct, frozen=True):
    """The difference between two releases at one key.

    Attributes:
        path: The key.
        before: The earlier value, or `msgspec.UNSET` if there was none.
        after: The later value, or `msgspec.UNSET` if it was removed.
    """

    path: str
    before: Any | UnsetType = UNSET
    after: Any | UnsetType = UNSET


class MergeConflict(msgspec.Struct, frozen=True):
    """Two concurrent values of an eventual path.

    Attributes:
        path: The key.
        policy: The merge policy that decided.
        ours: The cluster's value.
        theirs: The cut-off side's value.
        kept: The result of the merge.
    """

    path: str
    policy: str
    ours: Any | UnsetType = UNSET
    theirs: Any | UnsetType = UNSET
    kept: Any | UnsetType = UNSET


class StoredRelease(msgspec.Struct, frozen=True):
    """One release, with all values of the cluster and node layers.

    Attributes:
        number: The release number. Release 0 is the empty release before the first.
        parent: The release that was stable when this release was made.
        by: The author, reason and time.
        values: All released values by key, including the unchanged ones.
        changes: The keys that the release sets or unsets, with their values before and after.
        conflicts: The conflicts, if the release merges edits that were made without a majority.
        state: Whether the release is or was stable, is on trial, or was reverted.
        evidence: The reason why its trial has ended or halted.
    """

    number: int = 0
    parent: int = 0
    by: Authorship = Authorship()
    values: dict[str, AssignedValue] = {}
    changes: tuple[ValueChange, ...] = ()
    conflicts: tuple[MergeConflict, ...] = ()
    state: Literal["stable", "trial", "reverted"] = "stable"
    evidence: str = ""

    @property
    def changes_values(self) -> bool:
        """Whether some value differs from its value in the parent."""
        return any(it.before != it.after for it in self.changes)

    @property
    def is_rollback(self) -> bool:
        """Whether a rollback has made this release."""
        return self.by.why.startswith(ROLLBACK_TO)

    @property
    def is_by_tuner(self) -> bool:
        """Whether self-tuning has made this release."""
        is_tuned = all(it.path.startswith(TUNED_PATHS) for it in self.changes)
        return is_tuned and TUNER_REASON in self.by.why and not self.is_rollback and self.by.author != HEALER

    @property
    def is_rolled_back(self) -> bool:
        """Whether a rollback has ended this release's trial."""
        return self.evidence.startswith(ROLLED_BACK_BY)


class Experiment(msgspec.Struct, frozen=True):
    """One step of hill climbing: a trial of the value `tried` against the value `before`.

    Attributes:
        load: The load class, in calls per second and node.
        kept: Whether `tried` was better, and became the stable value.
    """

    path: str
    load: int
    before: int | float
    tried: int | float
    kept: bool = False
    evidence: str = ""


# The `experiment` that marks a trial as the healer's. An operator's release displaces it, like any experiment.
HEALER_EXPERIMENT: Final = Experiment(HEALER, 0, 0, 0)


class ConfigTrial(msgspec.Struct, frozen=True):
    """A canary release, which only some nodes run until it is promoted or reverted.

    Attributes:
        release: The release on trial.
        nodes: The boot of each canary node by name. A changed boot reveals a restart.
        others: The names of the control group.
        watch_s: The length of the observation period.
        experiment: The step of hill climbing, or `HEALER_EXPERIMENT` for the healer's trial. None for an operator's
            trial.
    """

    release: StoredRelease
    nodes: dict[str, str]
    others: tuple[str, ...]
    watch_s: float
    experiment: Experiment | None = None

    @property
    def is_by_healer(self) -> bool:
        """Whether this is the healer's trial, which only the healer judges."""
        return self.experiment == HEALER_EXPERIMENT

    @property
    def is_halted(self) -> bool:
        """Whether the observation period has ended without a measurement, so that an operator must decide."""
        return bool(self.release.evidence)


class LearningPlan(msgspec.Struct, frozen=True):
    """The path that `fdn config learn` tunes, with the share of nodes (`first`) and the length of each trial."""

    path: str
    first: float
    watch_s: float


class ConfigHead(msgspec.Struct, frozen=True):
    """The desired state of the cluster: the metadata record that every node watches.

    Attributes:
        version: Grows with every write of the record. A node adopts only a head with a higher version.
        last: The highest release number.
        stable: The release that all nodes run, apart from a trial.
        trial: The current canary release. There is at most one.
        merged: The sequence number of the last merged `EventualEdit` of each boot, so that no edit merges twice.
        learning: The path that is being tuned.
        experiments: The results of recent experiments, oldest first.
        reverted: If the last write has reverted an operator's trial: its number, and that of the stable release.
    """

    version: int = 0
    last: int = 0
    stable: StoredRelease = msgspec.field(default_factory=StoredRelease)
    trial: ConfigTrial | None = None
    merged: dict[str, int] = {}
    learning: LearningPlan | None = None
    experiments: tuple[Experiment, ...] = ()
    reverted: tuple[int, int] | UnsetType = UNSET


class ConfigOverride(msgspec.Struct, frozen=True):
    """A temporary value that `nodes` run until `ends_at`, outside any release.

    `path` is a key. `dropped` is a tombstone, so that a member with an older state does not bring the override back.
    If the override's id ends with `CLUSTER_WIDE`, all other nodes run it too.
    """

    path: str
    value: Any
    nodes: tuple[str, ...]
    by: Authorship
    ends_at: float
    dropped: bool = False


class EventualEdit(msgspec.Struct, frozen=True):
    """A change of an `eventual` key that was made without a majority, and waits to be merged.

    Attributes:
        boot: The incarnation of the node that made the edit.
        sequence: Orders the edits of that incarnation.
        change: The key, with its values before and after the edit.
        policy: The merge policy of the field.
        by: The author, reason and time.
        below: The value of the local layers. It is the base of the merge if the key had no released value.
    """

    boot: str
    sequence: int
    change: ValueChange
    policy: str
    by: Authorship
    below: Any = None


class ConfigState(msgspec.Struct, frozen=True):
    """The state that members replicate to each other. Overrides are keyed by a unique id.

    Only the head is in the consensus store. Overrides and edits spread from member to member, so they need no majority.
    """

    head: ConfigHead = msgspec.field(default_factory=ConfigHead)
    overrides: dict[str, ConfigOverride] = {}
    edits: tuple[EventualEdit, ...] = ()

    def merged_with(self, other: "ConfigState", forget_before: float) -> "ConfigState":
        """Return the union of two states, with the newer head. A dropped override stays dropped.

        The result omits the edits that the head has merged, and the overrides that ended before `forget_before`.
        """
        head = other.head if other.head.version > self.head.version else self.head
        overrides = self.overrides | other.overrides | {key: it for key, it in self.overrides.items() if it.dropped}
        # the key removes duplicates, and orders the edits by time
        edits = {(it.by.at, it.boot, it.sequence): it for it in (*self.edits, *other.edits)}
        return ConfigState(
            head,
            {key: it for key, it in sorted(overrides.items()) if it.ends_at > forget_before},
            tuple(it for _, it in sorted(edits.items()) if it.sequence > head.merged.get(it.boot, 0)),
        )

    def trimmed_to(self, bytes_max: int, wall: float) -> "ConfigState":
        """Forget ended overrides, the oldest first, until the overrides and edits fit into `bytes_max`."""
        overrides = dict(self.overrides)
        excess = len(msgspec.json.encode((overrides, self.edits))) - bytes_max
        for ends_at, key in sorted((it.ends_at, key) for key, it in overrides.items()):
            if excess <= 0 or ends_at > wall:
                break
            # the entry took a comma, and not the two braces
            excess -= len(msgspec.json.encode({key: overrides.pop(key)})) - 1
        return replace(self, overrides=overrides)


HeadUpdate: TypeAlias = tuple[ConfigHead, Sequence[StoredRelease]]  # the next head, and the releases to store with it


def path_of(key: str) -> str:
    """Return a key without its node."""
    return key.partition("@")[0]


def value_at(values: Mapping[str, AssignedValue], key: str) -> Any:
    """Return the stored value of a key, or `UNSET`."""
    return values[key].value if key in values else UNSET


def changes_between(
    old: Mapping[str, AssignedValue], new: Mapping[str, AssignedValue], keys: Iterable[str] | None = None
) -> tuple[ValueChange, ...]:
    """Return the changes at `keys`, or at all keys that differ. If one side is a secret, both are sealed."""
    if keys is None:
        keys = (key for key in sorted({*old, *new}) if value_at(old, key) != value_at(new, key))
    changes = []
    for key in sorted(keys):
        sides = [value_at(old, key), value_at(new, key)]
        if any(map(is_sealed, sides)):
            sides = [it if it is UNSET or is_sealed(it) else seal(it) for it in sides]
        changes.append(ValueChange(key, *sides))
    return tuple(changes)


def next_release(head: ConfigHead, changes: Mapping[str, Any], by: Authorship) -> StoredRelease:
    """Return the release that applies `changes` to the stable one."""
    number, old = head.last + 1, head.stable.values
    values = old | {key: AssignedValue(value, number, by) for key, value in changes.items()}
    values = {key: it for key, it in values.items() if it.value is not UNSET}
    return StoredRelease(number, head.stable.number, by, values, changes_between(old, values, changes))


def with_trial(values: Mapping[str, AssignedValue], trial: StoredRelease) -> dict[str, AssignedValue]:
    """Apply a trial's changes to `values`, which may come from a later release."""
    keys = {change.path for change in trial.changes}
    tried = {key: it for key, it in trial.values.items() if key in keys}
    return {key: it for key, it in values.items() if key not in keys} | tried


def end_trial(head: ConfigHead, keep: bool, evidence: str) -> tuple[ConfigHead, list[StoredRelease]]:
    """Promote or revert the trial. Returns the new head, and the releases to store."""
    assert head.trial is not None
    ended = replace(head.trial.release, state="stable" if keep else "reverted", evidence=evidence)
    if not keep and head.trial.experiment is None and (ended.is_rolled_back or not ended.is_by_tuner):
        head = replace(head, reverted=(ended.number, head.stable.number))
    head = replace(head, trial=None)
    if not keep:
        return head, [ended]
    # no release was made during the trial
    if ended.parent == head.stable.number:
        return replace(head, stable=ended), [ended]
    # Other releases were made during the trial. The combination gets its own number, so that a rollback can name it.
    by = replace(ended.by, why=f"promote release {ended.number}: {ended.by.why}", at=head.stable.by.at)
    values = with_trial(head.stable.values, ended)
    both = StoredRelease(head.last + 1, head.stable.number, by, values, changes_between(head.stable.values, values))
    return replace(head, stable=both, last=both.number), [ended, both]
