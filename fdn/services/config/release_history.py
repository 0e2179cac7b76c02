"""Decides from the release history which earlier values the healer may restore. Pure.

The healer (self-healing) *takes back* a release that makes calls fail: it restores the values from before that release.
It must never restore a *revoked* value, which an operator has removed on purpose:

- by a rollback, or by unsetting its key,
- by returning to a value that the path has had before, which includes its default,
- or by staging it in a trial that was reverted.

Suppose that a limit has the default 10, and operators release 50, then 20, then 50 again. The third release returns to
an earlier value, which revokes 20. The healer therefore cannot take that release back.

Only an operator's later release of that value lifts the revocation. The rule compares the effective values of nodes, so
it holds across the layers. It needs nothing but the releases, so each healer derives the same result, whichever version
of fdn has written them.
"""

import dataclasses
import shlex
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec
from msgspec import UNSET

from fdn.keys.sealed_secrets import is_sealed
from fdn.services.config.model import DRIFT_ENDED, HEALER, StoredRelease, ValueChange, path_of
from fdn.values.redaction import redacted

__all__ = ("ReleaseHistory",)

_LOCAL_LAYERS: Final = ("default", "file", "environment")
_NUMBERS_STORED_AS_TEXT: Final = ("timedelta", "decimal")
_INLINE_CHARS_MAX: Final = 200  # of a value in a command
_FROM_STDIN: Final = "-"


@dataclasses.dataclass(slots=True)
class _PathOnNode:
    """The effective values of one path on one kind of node, through the history.

    Attributes:
        path: The path.
        node: The name whose node layer (`path@NODE`) applies. Empty for a node without such a layer.
        local: The node's value below all releases, from its default, file or environment.
        revoked: The revoked values, after `replay`.
    """

    path: str
    node: str
    local: Any
    revoked: list[Any] = dataclasses.field(default_factory=list, compare=False)

    def value(self, released: Mapping[str, Any]) -> Any:
        """Return the node's effective value, given the released values by key."""
        layers = (released.get(f"{self.path}@{self.node}", UNSET), released.get(self.path, UNSET))
        return next((it for it in layers if it is not UNSET), self.local)

    def replay(self, releases: Iterable[StoredRelease]) -> None:
        """Fill `revoked` from the releases, oldest first."""
        # the effective values that the path has had so far
        earlier = [self.local]
        for release in releases:
            changes = [it for it in release.changes if it.path in (self.path, f"{self.path}@{self.node}")]
            if not changes:
                continue
            before = self.value(_values(release) | {it.path: it.before for it in changes})
            after = self.value(_values(release))
            if release.state == "reverted":
                # a reverted trial revokes its value, unless it was the healer's and no rollback ended it
                if before != after and (release.by.author != HEALER or release.is_rolled_back):
                    self.revoked.append(after)
                continue
            if release.by.author != HEALER:
                # A flag has only two values, so every change would count as a return to an earlier value. A change away
                # from its local value counts as a new attempt instead.
                is_return = after in earlier and not (isinstance(after, bool) and before == self.local)
                if is_return or release.is_rollback or any(it.after is UNSET for it in changes):
                    self.revoked.append(before)
                # an operator's release of a value lifts its revocation
                self.revoked = [it for it in self.revoked if it != after]
            earlier.append(before)


class ReleaseHistory:
    """The stable release, its ancestors, and the reverted trials among them.

    Args:
        releases: Newest first. An older release needs only the values of the paths that it changes.
        fields: The rows of `ConfigTree.describe` from all members.

    Attributes:
        stable: The stable release and its ancestors, newest first.
    """

    def __init__(self, releases: Sequence[StoredRelease], fields: Iterable[Mapping[str, Any]]) -> None:
        self.stable = [it for it in releases if it.state == "stable"]
        self.releases = releases
        self._replayed: dict[str, list[_PathOnNode]] = {}
        self._fields: dict[str, list[Mapping[str, Any]]] = {}
        for row in fields:
            self._fields.setdefault(row["path"], []).append(row)

    def values_without(self, numbers: Collection[int]) -> dict[str, Any]:
        """Return the changes that take back the releases `numbers`, without restoring a revoked value on any node."""
        changes: dict[str, Any] = {}
        settled = set[str]()  # keys with a newer change that stays; their older changes do not matter
        for release in self.stable:
            # these releases are never taken back
            is_decision = release.by.never_take_back or release.is_rollback or release.by.author == HEALER
            for change in (it for it in release.changes if it.path not in settled):
                if release.number not in numbers or is_decision or self._must_stay(change, release.number, changes):
                    settled.add(change.path)
                else:
                    changes[change.path] = change.before
        return changes

    def changes_secret(self, release: StoredRelease) -> bool:
        """Return whether a release replaces a secret. The earlier secret may have leaked."""
        return any(self._is_secret(it.path, it.before, it.after) for it in _real_changes(release))

    def changes_only_numbers(self, release: StoredRelease) -> bool:
        """Return whether a release changes only numbers, durations and flags."""
        for change in _real_changes(release):
            for row in self._fields.get(path_of(change.path), ()):
                sides = [_local_value(row) if it is UNSET else it for it in (change.before, change.after)]
                is_number = all(isinstance(it, int | float | None) for it in sides)
                if not is_number and row["type"] not in _NUMBERS_STORED_AS_TEXT:
                    return False
        return not self.changes_secret(release)

    def is_majority_value_revoked(self, path: str) -> bool:
        """Return whether most nodes have a revoked local value for `path`, and no lasting release covers it."""
        values = [_local_value(row) for row in self._fields.get(path, ())]
        revoked = (value for it in self._on_nodes(path) for value in it.revoked)
        released = self.stable[0].values.get(path)
        is_covered = released is not None and not released.by.is_drift_repair
        return not is_covered and any(2 * values.count(it) > len(values) for it in revoked)

    def command_without(self, release: StoredRelease) -> str:
        """Return the command line with which an operator takes back one release. It contains no secret."""
        changes = self.values_without([release.number])
        # the newest release can be taken back whole, so a rollback does it
        if release is self.stable[0] and all(it.before == it.after or it.path in changes for it in release.changes):
            return f"fdn config rollback {release.parent}"
        commands: dict[tuple[str, str], list[str]] = {}
        for key, value in changes.items():
            path, _, node = key.partition("@")
            if value is UNSET:
                commands.setdefault(("unset", node), []).append(path)
            else:
                text = _FROM_STDIN if self._is_secret(key, value) else _argument(path, value)
                commands.setdefault(("set", node), []).append(f"{path}={text}")
        return " && ".join(
            shlex.join(["fdn", "config", verb, *words, *(["--node", node] if node else [])])
            for (verb, node), words in commands.items()
        )

    def _must_stay(self, change: ValueChange, number: int, taken: Mapping[str, Any]) -> bool:
        """Return whether a change of release `number` must stay. `taken` holds the reversals of later changes."""
        rows = self._fields.get(path := path_of(change.path), ())
        # fdn's own settings take effect only at the next start. If no member describes the path, its local values are
        # unknown.
        if path.startswith("fdn.") or not rows or any(it.get("never_take_back") for it in rows):
            return True
        if self._is_repeated(change, number):
            return True
        restored = {**_values(self.stable[0]), **taken, change.path: change.before}
        return any(it.value(restored) in it.revoked for it in self._on_nodes(path))

    def _is_repeated(self, change: ValueChange, number: int) -> bool:
        """Return whether a change is a no-op, or sets a value again that the healer took back earlier."""
        of_healer = (it for it in self.stable if it.number < number and it.by.author == HEALER)
        take_backs = (it for it in of_healer if it.by.why != DRIFT_ENDED)
        taken_back = [(it.path, it.before) for release in take_backs for it in release.changes]
        return change.before == change.after or (change.path, change.after) in taken_back

    def _is_secret(self, key: str, *values: Any) -> bool:
        return any(map(is_sealed, values)) or any(it.get("secret") for it in self._fields.get(path_of(key), ()))

    def _on_nodes(self, path: str) -> list[_PathOnNode]:
        """Return the replayed history of a path for each distinct pair of node layer and local value."""
        if path not in self._replayed:
            keys = {key for it in self.releases for key in (*it.values, *(change.path for change in it.changes))}
            # the nodes that have had a node layer for this path; "" is the cluster layer
            own = {key.partition("@")[2] for key in keys if path_of(key) == path}
            rows = self._fields.get(path, [])
            silent = own - {row["node"] for row in rows}  # a node that did not reply may have any member's local value
            found = self._replayed[path] = []
            for row in rows:
                for node in sorted({"", *silent, *own.intersection([row["node"]])}):
                    if (on_node := _PathOnNode(path, node, _local_value(row))) not in found:
                        on_node.replay(reversed(self.releases))
                        found.append(on_node)
        return self._replayed[path]


def _values(release: StoredRelease) -> dict[str, Any]:
    return {key: it.value for key, it in release.values.items()}


def _real_changes(release: StoredRelease) -> list[ValueChange]:
    """Return the changes that alter a value, without those of fdn's own settings."""
    return [it for it in release.changes if it.before != it.after and not it.path.startswith("fdn.")]


def _local_value(row: Mapping[str, Any]) -> Any:
    """Return the value below all releases from a row of `ConfigTree.describe`."""
    return next((it["value"] for it in (row, *row["below"]) if it["layer"] in _LOCAL_LAYERS), UNSET)


def _argument(path: str, value: Any) -> str:
    """Format a value as an argument of `fdn config set`.

    A value that is unfit for a command line becomes `-`, which makes the command read standard input.
    """
    text = value if isinstance(value, str) else msgspec.json.encode(value).decode()
    if redacted(f"{path}={text}") != f"{path}={text}":  # such as a URL with a password, which alerts would mask
        return _FROM_STDIN
    return text if len(text) <= _INLINE_CHARS_MAX and text.isprintable() and not text.startswith('"') else _FROM_STDIN
