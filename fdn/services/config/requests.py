"""The `fdn.config.*` requests."""

from typing import Annotated, Any, Final, Literal, TypeAlias

import msgspec

from fdn.parts import Permission
from fdn.services.config.model import ConfigState, MergeConflict, ValueChange
from fdn.system_requests.typed import A, Request, request
from fdn.values.durations import NO_LIMIT_S

__all__ = (
    "ConfigDrift",
    "ConfigHistory",
    "ConfigMemberRequest",
    "ConfigQuery",
    "ConfigRelease",
    "ConfigStatus",
    "ConfigWrite",
    "DiffConfig",
    "DropConfig",
    "ExplainConfig",
    "FixConfig",
    "GetConfig",
    "KeepConfig",
    "LearnConfig",
    "OverrideConfig",
    "PromoteConfig",
    "RevealConfig",
    "RollbackConfig",
    "SetConfig",
    "SuggestConfig",
    "shortened_reason",
)

_Name: TypeAlias = Annotated[str, msgspec.Meta(max_length=256)]
_Number: TypeAlias = Annotated[int, msgspec.Meta(ge=0, lt=2**32)]
_Seconds: TypeAlias = Annotated[float, msgspec.Meta(gt=0, le=NO_LIMIT_S)]
_Report: TypeAlias = dict[str, Any]
_WHY_CHARS_MAX: Final = 500
_READ: Final = Permission("admin", "config.read")
_SET: Final = Permission("admin", "config.set")
_OVERRIDE: Final = Permission("admin", "config.override")


def shortened_reason(why: str) -> str:
    """Cut a reason, such as a commit message, to the length that a write request takes."""
    return why if len(why) <= _WHY_CHARS_MAX else f"{why[: _WHY_CHARS_MAX - 3]}..."


class ConfigRelease(msgspec.Struct, frozen=True):
    """One change of the configuration. Its secrets are masked.

    Attributes:
        number: The release number; 0 for a pending edit or an override.
        state: `stable`, `trial`, `reverted`, `pending` (eventual paths, set without a majority) or `override`.
        at: The time of the change, in seconds since 1970.
        author: The name of the key that made the change. Without keys, the caller's own description.
        why: The author's reason.
        evidence: The reason why a trial has ended or halted, with its figures.
        changes: Each `path` with `before` and `after`. `msgspec.UNSET` means that the layer has no value.
        conflicts: Each merged `path` with its `policy`, and the values `ours`, `theirs` and `kept`.
        nodes: The nodes that have applied the change. Empty in the history.
        silent: The members that did not answer. They check the change before they apply it.
        notes: Reasons why the change is not in force, or not on the disk, everywhere.
        never_take_back: Whether the author has forbidden the healer to take the release back.
    """

    number: int
    state: Literal["stable", "trial", "reverted", "pending", "override"]
    at: float
    author: str
    why: str
    evidence: str
    changes: tuple[ValueChange, ...]
    conflicts: tuple[MergeConflict, ...]
    nodes: tuple[str, ...] = ()
    silent: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    never_take_back: bool = False


class ConfigQuery(Request[A], forbid_unknown_fields=True):
    """The base of the read requests. Each subclass uses some of the fields.

    Attributes:
        path: A path or a prefix of paths. Empty selects all.
        node: The name of the only node to read from.
        after: The `token` of an earlier reply. It turns the request into a long poll for a change.
        old: The first release of a diff.
        new: The second release of a diff, or the release at which the history starts.
        limit: The largest number of releases in the history.
        unread_s: The time without a read after which a path counts as unread.
        timeout_s: The time that the serving node may take.
    """

    path: _Name = ""
    node: _Name = ""
    after: _Name = ""
    old: _Number | None = None
    new: _Number | None = None
    limit: Annotated[int, msgspec.Meta(ge=1, le=10_000)] = 20
    unread_s: Annotated[float, msgspec.Meta(ge=0)] | None = None
    timeout_s: _Seconds = 5.0


class ConfigWrite(Request[A], forbid_unknown_fields=True):
    """The base of the write requests. Each subclass uses some of the fields.

    Attributes:
        values: The new values by path.
        unset: The paths that return to their lower layers.
        path: The path or prefix for `keep`, `drop`, `fix` and `learn`.
        node: The name of the node whose node layer changes. Empty selects the cluster layer.
        why: The author's reason.
        author: The requester's description of itself.
        base: The release that the requester has read. A conflicting change since then refuses the request.
        release: The target of a rollback.
        first: The share of the nodes in the canary group of a trial.
        watch_s: The observation period of a trial.
        ttl_s: The lifetime of an override.
        timeout_s: The time that the serving node may take.
        never_take_back: Whether the healer is forbidden to take the release back.
    """

    values: dict[_Name, Any] = {}
    unset: tuple[_Name, ...] = ()
    path: _Name = ""
    node: _Name = ""
    why: Annotated[str, msgspec.Meta(max_length=_WHY_CHARS_MAX)] = ""
    author: _Name = ""
    base: _Number | None = None
    release: _Number | None = None
    first: Annotated[float, msgspec.Meta(gt=0, lt=1)] | None = None
    watch_s: _Seconds | None = None
    ttl_s: _Seconds = 3600.0
    timeout_s: _Seconds = 5.0
    never_take_back: bool = False

    def key(self, path: str) -> str:
        """Return the key of a path in the layer that the request addresses."""
        return f"{path}@{self.node}" if self.node else path


# The third argument of `request` is the retry safety: "read" allows automatic retries, and "never" forbids them.
@request("fdn.config.get", _READ, "read")
class GetConfig(ConfigQuery[_Report]):
    """Requests the running values under `path`. With `after`, the reply waits for a change."""


@request("fdn.config.explain", _READ, "read")
class ExplainConfig(ConfigQuery[_Report]):
    """Requests the layers of one value."""


@request("fdn.config.status", _READ, "read")
class ConfigStatus(ConfigQuery[_Report]):
    """Requests the stable release, the trial, the overrides, and the release that each node runs."""


@request("fdn.config.history", _READ, "read")
class ConfigHistory(ConfigQuery[list[ConfigRelease]]):
    """Requests the releases that touch `path`, newest first."""


@request("fdn.config.diff", _READ, "read")
class DiffConfig(ConfigQuery[list[ValueChange]]):
    """Requests the changes from release `old` to release `new`."""


@request("fdn.config.drift", _READ, "read")
class ConfigDrift(ConfigQuery[_Report]):
    """Requests the values that differ from the desired ones, and the unread paths."""


@request("fdn.config.suggest", _READ, "read")
class SuggestConfig(ConfigQuery[_Report]):
    """Requests the experiments on `path`, and the next value to try."""


# `{path}` is filled in from the request, so the permission can be given for single secrets.
@request("fdn.config.reveal", Permission("admin", "secrets.{path}"), "read", audited=True)
class RevealConfig(ConfigQuery[Any]):
    """Requests one value, unmasked."""


@request("fdn.config.set", _SET, "never", audited=True)
class SetConfig(ConfigWrite[ConfigRelease]):
    """Makes one release of `values` and `unset`."""


@request("fdn.config.rollback", _SET, "never", audited=True)
class RollbackConfig(ConfigWrite[ConfigRelease]):
    """Returns to `release`, or undoes the trial or the last release."""


@request("fdn.config.promote", _SET, "never", audited=True)
class PromoteConfig(ConfigWrite[ConfigRelease]):
    """Gives the release on trial to all nodes."""


@request("fdn.config.keep", _SET, "never", audited=True)
class KeepConfig(ConfigWrite[ConfigRelease]):
    """Releases the overrides under `path`."""


@request("fdn.config.fix", _SET, "never", audited=True)
class FixConfig(ConfigWrite[_Report]):
    """Repairs the drift under `path`."""


@request("fdn.config.learn", _SET, "never", audited=True)
class LearnConfig(ConfigWrite[_Report]):
    """Starts the experiments on `path`. An empty path stops them."""


@request("fdn.config.override", _OVERRIDE, "never", audited=True)
class OverrideConfig(ConfigWrite[ConfigRelease]):
    """Sets `values` above all layers for `ttl_s`."""


@request("fdn.config.drop", _OVERRIDE, "never", audited=True)
class DropConfig(ConfigWrite[_Report]):
    """Discards the overrides under `path`."""


# The replies can hold any secret, so this needs the permission for all of them (`>`).
@request("fdn.config.member", Permission("admin", "secrets.>"), "never")
class ConfigMemberRequest(Request[Any]):
    """A request from one member to another. `op` selects the operation.

    - "state": return the `ConfigState`.
    - "check": validate `values` and `unset` as a change of `state`.
    - "sync": save the state to the disk, and return the member's problems.
    - "describe": return the running values under `path`, with their layers.
    - "drift": return the values that differ from `state`.
    - "mend": read files and variables again, then act as for "sync".
    - "measure": return the call samples of the trial number `trial`, or of the service `path`.
    - "keys": return the storage keys.
    - "local": return the values that defaults, files and variables give to the paths `unset`.

    `sender` and `record` are the requester's name and gossip record. Before "sync", "describe", "mend" and "measure",
    the member pulls the requester's state if the record shows something new.
    """

    op: Literal["state", "check", "sync", "describe", "drift", "mend", "measure", "keys", "local"]
    sender: str = ""
    record: bytes = b""
    state: ConfigState | None = None
    values: dict[str, Any] = {}
    unset: tuple[str, ...] = ()
    path: str = ""
    trial: int = 0
    is_stored: bool = False  # the values come from an earlier release
