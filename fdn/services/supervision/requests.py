"""The `fdn.child.*` requests, and their replies."""

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from fdn.parts import ADMIN, Permission
from fdn.system_requests.typed import Request, request

__all__ = (
    "ChangeTree",
    "ChildDeath",
    "ChildInfo",
    "ChildList",
    "ChildSpec",
    "ChildState",
    "DeathKind",
    "DeathPage",
    "ListChildren",
    "ReadDeaths",
    "RestartPolicy",
    "RestartStrategy",
    "ScaleTree",
    "SpawnTree",
    "StopTree",
)

RestartPolicy: TypeAlias = Literal["permanent", "transient", "temporary"]
RestartStrategy: TypeAlias = Literal["one_for_one", "one_for_all", "rest_for_one"]
ChildState: TypeAlias = Literal["waiting", "starting", "running", "stopping", "ended", "failed"]
DeathKind: TypeAlias = Literal["returned", "raised", "lost", "stopped", "escalated"]

_Name: TypeAlias = Annotated[str, msgspec.Meta(pattern=r"\A[\w.:-]{1,100}\Z")]
_Seconds: TypeAlias = Annotated[float, msgspec.Meta(ge=0, le=1e8)]
_WaitSeconds: TypeAlias = Annotated[float, msgspec.Meta(ge=0, le=60)]
_READ: Final = Permission("read", "fdn.child/{name}")


class ChildSpec(msgspec.Struct, frozen=True, omit_defaults=True):
    """The specification of a child, or of a supervisor if `function` is empty.

    `arguments` is the MessagePack of `[args, kwargs]`, by which specifications are compared. `noted` is that value with
    its type notes and its marks of unset fields, or empty if it has none. `fdn.Child` and `fdn.Supervisor` describe
    the other fields.
    """

    name: _Name
    restart: RestartPolicy = "permanent"
    count: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 1
    function: Annotated[str, msgspec.Meta(max_length=200)] = ""
    arguments: Annotated[bytes, msgspec.Meta(max_length=64 * 1024)] = b""
    on: str = ""
    match: str = ""
    children: "tuple[ChildSpec, ...]" = ()
    strategy: RestartStrategy = "one_for_one"
    restarts_max: Annotated[int, msgspec.Meta(ge=0, le=1000)] = 5
    within_s: _Seconds = 60.0
    backoff_s: _Seconds = 0.1
    backoff_max_s: _Seconds = 30.0
    noted: Annotated[bytes, msgspec.Meta(max_length=256 * 1024)] = b""

    @property
    def size(self) -> int:
        """The number of children and supervisors, with all copies."""
        return self.count * (1 + sum(each.size for each in self.children))

    def without_notes(self) -> "ChildSpec":
        """Return the specification without `noted`, at any depth."""
        return msgspec.structs.replace(self, noted=b"", children=tuple(it.without_notes() for it in self.children))

    def leaves(self) -> "list[ChildSpec]":
        """Return the children that run a function."""
        return [self] if self.function else [leaf for each in self.children for leaf in each.leaves()]


class ChildInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One child or supervisor of a tree.

    Attributes:
        path: The names from the root down, such as `pipeline/worker.2`.
        runs: The child's function, or the supervisor's strategy.
        state: `waiting`, `starting`, `running`, `stopping`, `ended`, or `failed` for a supervisor that has given up.
        node: The name of the node that runs the child, or empty.
        restarts: The number of restarts after its own deaths.
        reason: The reason of the last death, or empty. While the node is wedged, a sentence that says so.
    """

    path: str
    runs: str
    state: ChildState
    node: str = ""
    restarts: int = 0
    reason: str = ""

    _columns = ("path", "runs", "state", "node", "restarts", "reason")


class ChildList(msgspec.Struct):
    """The reply to `ListChildren`.

    Attributes:
        children: Each supervisor, followed by its children.
        omitted: The number of entries beyond the reply's limit.
        tree: The tree's specification, if the request has `has_tree`.
    """

    children: list[ChildInfo] = []
    omitted: int = 0
    tree: ChildSpec | None = None


class ChildDeath(msgspec.Struct, frozen=True, kw_only=True):
    """The end of one run of a child, or a supervisor's giving up.

    Attributes:
        number: Counts the deaths of the tree, from 1.
        path: The child or supervisor.
        kind: `returned`, `raised`, `lost` with its node, `stopped` on request or for a sibling, or `escalated`.
        reason: The exception, or another description.
        node: The name of the node that ran the child.
        at: The time, in seconds since 1970.
    """

    number: int
    path: str
    kind: DeathKind
    reason: str
    node: str = ""
    at: float = 0.0


class DeathPage(msgspec.Struct):
    """Deaths in order. `is_last` says that the tree has ended, and that no death follows."""

    deaths: list[ChildDeath] = []
    is_last: bool = False


@request("fdn.child.spawn", Permission("call", "fdn.spawn"), "deduplicated", audited=True)
class SpawnTree(Request[None]):
    """Stores a tree under its root's name. An equal tree that runs, or a known `token`, changes nothing.

    Each run of the tree's children gets the `headers`, up to 8 KiB. With `is_restart`, an equal tree that has ended
    keeps its headers, and still equals its description from before a scaling.
    """

    PACKED = ("noted",)

    tree: ChildSpec
    token: Annotated[str, msgspec.Meta(max_length=64)] = ""
    headers: dict[str, str] = {}
    is_restart: bool = False


@request("fdn.child.change", ADMIN, "never", audited=True)
class ChangeTree(Request[None]):
    """Gives the running tree of the same name this specification. Unchanged children keep running."""

    PACKED = ("noted",)

    tree: ChildSpec


@request("fdn.child.scale", Permission("write", "fdn.child/{name}"), "never", audited=True)
class ScaleTree(Request[None]):
    """Sets the number of copies of one child. `child` is its path below the root, without a copy's number."""

    name: str
    child: str
    count: Annotated[int, msgspec.Meta(ge=1, le=1000)]


@request("fdn.child.ls", _READ, "read")
class ListChildren(Request[ChildList]):
    """Lists one tree, or all trees. `has_tree` adds the description of one tree, with its children's arguments."""

    PACKED = ("noted",)

    name: str = ""
    has_tree: bool = False


@request("fdn.child.stop", Permission("write", "fdn.child/{name}"), "never", audited=True)
class StopTree(Request[bool]):
    """Stops a tree's children, the last first. Returns whether all have ended within `wait_s`."""

    name: str
    wait_s: _WaitSeconds = 0.0


@request("fdn.child.deaths", _READ, "read")
class ReadDeaths(Request[DeathPage]):
    """A long poll for the deaths after the number `after`. If none occurs within `wait_s`, the page is empty."""

    name: str
    after: Annotated[int, msgspec.Meta(ge=0)] = 0
    wait_s: _WaitSeconds = 0.0
