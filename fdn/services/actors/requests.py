"""The `fdn.actors.*` requests. Calls of actors are ordinary calls, and need the permission `call CLASS.METHOD`."""

from typing import Annotated, Any, Literal

import msgspec

from fdn.parts import ADMIN, Permission
from fdn.services.actors.messages import ActorRedirect, CallOutcome
from fdn.system_requests.typed import Request, request

__all__ = (
    "ActorInfo",
    "ActorList",
    "ControlActor",
    "FindActorClass",
    "HeldActors",
    "HostSummary",
    "ListActors",
    "MoveActor",
    "ProbeActors",
    "ReadActorStates",
    "RelayActorRequest",
    "SavedStates",
    "ShowActor",
    "StopActor",
)


class ActorInfo(msgspec.Struct, frozen=True):
    """One actor, as `node.actors` and `fdn actor` show it.

    Attributes:
        name: The name of the actor's class.
        key: The actor's key.
        node: The name of the node that has the actor in memory; empty if no node has.
        status: `running` during a call, `idle` in memory, or `stored`.
        mailbox: The number of unanswered calls.
        calls: The number of calls since the actor has started on `node`.
        load: Seconds in methods per second, smoothed.
        state_bytes: The size of the saved state.
        version: The version of the class that wrote the state; 0 without state.
        alarms: The due time of each alarm by name, in seconds since 1970.
        pinned: Whether an operator has chosen the node, so that rebalancing leaves the actor there.
        running: The method that runs now, or empty.
        state: The saved state as plain values. Only `show` fills it in.
        undeclared: The nested fields that a new version has neither declared nor migrated, by path.
    """

    name: str
    key: str
    node: str = ""
    status: str = "stored"
    mailbox: int = 0
    calls: int = 0
    load: float = 0.0
    state_bytes: int = 0
    version: int = 0
    alarms: dict[str, float] = {}
    pinned: bool = False
    running: str = ""
    state: Any = None
    undeclared: dict[str, Any] = {}

    # The attributes that are shown when actors are displayed as a table.
    _columns = ("name", "key", "node", "status", "mailbox", "state_bytes")


class HostSummary(msgspec.Struct, frozen=True):
    """A summary of the actors in one node's memory.

    Attributes:
        active: Their number.
        busy: Their load, in seconds in methods per second.
        actors: The actors that the request has selected.
    """

    active: int
    busy: float
    actors: list[ActorInfo] = []


class ActorList(msgspec.Struct, frozen=True):
    """The reply to `ListActors`.

    Attributes:
        actors: The first actors, sorted by class and key.
        truncated: Whether there are more.
        nodes: The summary of each node, by name.
        missing: For each node that did not reply, by name: the reason.
    """

    actors: list[ActorInfo]
    truncated: bool
    nodes: dict[str, HostSummary]
    missing: dict[str, str]


# The arguments of `request` are the name on the wire, the required permission, and whether a retry is safe.
@request("fdn.actors.ls", ADMIN, "read")
class ListActors(Request[ActorList]):
    """Lists the cluster's actors whose key begins with `prefix`. `node` and `active` omit actors not in memory."""

    name: str = ""
    prefix: str = ""
    node: str = ""
    active: bool = False
    limit: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 100


@request("fdn.actors.away", Permission("call", "{name}.{method}"), "read")
class FindActorClass(Request[bool]):
    """Returns whether a call that found no node for its class is worth retrying.

    `has_answered` says that the caller already knows that the class has existed.
    """

    name: str
    method: str = "*"
    has_answered: bool = False


@request("fdn.actors.show", Permission("read", "fdn.actors/{name}/{key}"), "read")
class ShowActor(Request[ActorInfo]):
    """Returns one actor with its state, without starting the actor."""

    name: str
    key: str


class SavedStates(msgspec.Struct, frozen=True):
    """Actors, each as its key, its version and the MessagePack of its state. `next` is None after the last page.

    `alarms` has the key, the method and the encoded arguments of each alarm. It is None if they were not read.
    """

    states: list[tuple[str, int, bytes]]
    # The partition's number, and the last key that was read in it.
    next: tuple[int, str] | None
    alarms: list[tuple[str, str, list[bytes]]] | None = None
    alarm_parameters: list[str] = []  # the parameter list of each alarm


@request("fdn.actors.states", Permission("read", "fdn.actors/{name}/>"), "read")
class ReadActorStates(Request[SavedStates]):
    """Returns one page of a class's saved states. `start` is the previous page's `next`. A page may be empty."""

    PACKED = ("states", "alarms")

    name: str
    start: tuple[Annotated[int, msgspec.Meta(ge=0)], str] = (0, "")
    has_alarms: bool = False


@request("fdn.actors.move", ADMIN, "never", audited=True)
class MoveActor(Request[str]):
    """Moves an actor to the node `to`, or to any other node. The reply is the name of the new holder."""

    name: str
    key: str
    to: str = ""


@request("fdn.actors.stop", ADMIN, "never", audited=True)
class StopActor(Request[None]):
    """Removes an actor from memory. With `delete`, its state and alarms are deleted."""

    name: str
    key: str
    delete: bool = False


@request("fdn.actors.held", ADMIN, "read")
class HeldActors(Request[HostSummary]):
    """Returns one node's load, and its first `limit` actors whose `CLASS/KEY` begins with `prefix`."""

    prefix: str = ""
    limit: int = 0


@request("fdn.actors.direct", ADMIN, "never")
class ControlActor(Request[CallOutcome | ActorRedirect]):
    """A control request for one actor. A node with the class's code routes it to the actor's holder.

    Attributes:
        act: `start` brings the actor into memory, and `ring` runs its due alarms. The outcome of `move` names the
            successor.
        to: The target node of a move, or empty.
        load: For `start`, the load that the previous holder has measured.
        is_forwarded: Whether the receiver must act as the holder or redirect, and must not forward the request.
        order: The request id of a move or a deletion. The actor keeps it, so a retry acts once.
    """

    PACKED = ("result",)

    name: str
    key: str
    act: Literal["start", "ring", "move", "stop", "delete"]
    to: str = ""
    load: float = 0.0
    is_forwarded: bool = False
    order: str = ""


@request("fdn.actors.probe", ADMIN, "idempotent")
class ProbeActors(Request[list[str]]):
    """Returns which of these actors without saved state a node holds.

    Attributes:
        claimant: The id of a node that is starting or running the actors, or empty.
        running: Whether to leave out the actors that the receiver is still claiming. If `claimant` has the lower id,
            the receiver ends its own actors instead of returning them.
    """

    name: str
    keys: list[str]
    claimant: str = ""
    running: bool = False


@request("fdn.actors.pass", ADMIN, "never")
class RelayActorRequest(Request[Any]):
    """Relays the request named `passed` along `path`, to a member that the sender cannot reach directly."""

    path: Annotated[list[str], msgspec.Meta(min_length=1, max_length=16)]
    passed: Literal["fdn.actors.direct", "fdn.actors.probe", "fdn.actors.held"]
    payload: Any
    timeout_s: Annotated[float, msgspec.Meta(gt=0, le=1e6)]
