"""The `fdn.stream.*` requests of readers and of groups. A node passes all but one on to the stream's leader.

Every request may arrive twice. Events travel as one packed list, so a node passes them on to a client unread.
"""

import functools
from typing import Annotated, Any, Final, Literal, NamedTuple, NotRequired, TypedDict

import msgspec

from fdn.parts import ADMIN, Permission
from fdn.port import A, Request, request

__all__ = (
    "POLL_S",
    "PULL_EVENTS_MAX",
    "DeleteGroup",
    "DropDeadLetters",
    "EventOutcome",
    "FindStreams",
    "GroupQuery",
    "JoinGroup",
    "LeaderQuery",
    "ListDeadLetters",
    "ListGroups",
    "PullEvents",
    "PulledEvents",
    "ReadEvents",
    "ReadPage",
    "RetryDeadLetters",
    "SettleEvents",
    "ShowDeadLetter",
    "UpdateGroup",
)

POLL_S: Final = 5.0  # the longest wait of a request for new events
PULL_EVENTS_MAX: Final = 4096
_Count = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
_Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e12)]
_Name = Annotated[str, msgspec.Meta(max_length=256)]
_Row = dict[str, Any]
# The leader checks the rules of the member that asks, so a node's own port needs no further check.
_reader = functools.partial(request, permission=Permission("subscribe", "{pattern}"), trusts_own_node=True)
_operator = functools.partial(request, permission=ADMIN, trusts_own_node=True)


@_reader("fdn.stream.find", repetition="read")
class FindStreams(Request[list[str]]):
    """Asks for the names of the streams that can hold subjects of `pattern`."""

    pattern: str


class LeaderQuery(Request[A]):
    """A request that the leader of `stream` answers."""

    stream: str


class ReadPage(TypedDict):
    """Packed events, the sequence number to read next, and the range and the identity of the stream."""

    events: bytes
    next: int
    first: int
    last: int
    uid: str


class PulledEvents(TypedDict):
    """Packed events, the attempt numbers of each run, the heartbeat's interval, and the leader's wait."""

    events: bytes
    runs: list[list[int]]
    beat_s: float
    waited_s: NotRequired[float]


@_reader("fdn.stream.read", repetition="read")
class ReadEvents(LeaderQuery[ReadPage]):
    """Reads one page of a replay. `about` selects the events that mention a key or trace id."""

    pattern: str
    start: _Count = 1
    since: _Seconds = 0.0
    wait: bool = False
    about: list[str] = []


@_reader("fdn.stream.join", repetition="idempotent")
class JoinGroup(LeaderQuery[int]):
    """Creates a group unless it exists. With a `since` of None, it starts at the stream's end.

    With `adapt`, a group without consumers takes the order, and a pattern that includes its own.
    """

    pattern: str
    group: str
    ordered_by: _Name = ""
    since: _Seconds | None = 0.0
    adapt: bool = False


@_operator("fdn.stream.group.update", repetition="never", audited=True)
class UpdateGroup(LeaderQuery[_Row]):
    """Changes a group, which keeps its position. None leaves a field as it is."""

    group: str
    pattern: str | None = None
    ordered_by: _Name | None = None
    order: _Name = ""


class _OfConsumer(LeaderQuery[A]):
    pattern: str
    group: str
    id: int
    consumer: Annotated[str, msgspec.Meta(min_length=1, max_length=256)]  # NODE_ID/GENERATION/RANDOM on a member


@_reader("fdn.stream.pull", repetition="deduplicated")
class PullEvents(_OfConsumer[PulledEvents]):
    """Takes events, and renews the hold on the events of the earlier pulls in `holding`.

    A member's idle consumer sets `stands`: the leader then waits for an event for as long as the member renews it.
    """

    number: _Count
    count: Annotated[int, msgspec.Meta(ge=0, le=PULL_EVENTS_MAX)]
    holding: set[int]
    stands: bool = False


class EventOutcome(NamedTuple):
    """The end of one delivery."""

    sequence: int
    pull: int
    kind: Literal["handled", "failed", "interrupted", "unbegun", "crashed"]
    error: Annotated[str, msgspec.Meta(max_length=1024)] = ""
    traceback: Annotated[str, msgspec.Meta(max_length=16_384)] = ""


@_reader("fdn.stream.settle", repetition="deduplicated")
class SettleEvents(_OfConsumer[None]):
    """Reports outcomes. With `leave`, the consumer gives back all other events."""

    outcomes: list[EventOutcome]
    retries: _Count = 0
    backoff_s: _Seconds = 0.5
    leave: bool = False


class GroupQuery(LeaderQuery[A]):
    """An operator's request. An empty `group` selects all groups, and a `sequence` of 0 all dead letters.

    A change acts once for each `order`. See `fdn.services.log.orders`.
    """

    group: str = ""
    sequence: _Count = 0
    limit: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 100
    order: _Name = ""


@_operator("fdn.stream.groups", repetition="read")
class ListGroups(GroupQuery[list[_Row]]):
    """Asks for the consumers and the backlog of groups."""


@_operator("fdn.stream.group.delete", repetition="never", audited=True)
class DeleteGroup(GroupQuery[None]):
    """Removes a group with its position and dead letters."""


@_operator("fdn.stream.dead.ls", repetition="read")
class ListDeadLetters(GroupQuery[_Row]):
    """Asks for the `total` of the dead letters, and for the first `letters`."""

    newest: bool = False  # list the newest dead letters first
    offset: _Count = 0  # dead letters to skip


@_operator("fdn.stream.dead.show", repetition="read")
class ShowDeadLetter(GroupQuery[_Row]):
    """Asks for one dead letter with its event and traceback."""


@_operator("fdn.stream.dead.retry", repetition="never", audited=True)
class RetryDeadLetters(GroupQuery[int]):
    """Delivers dead letters again. The answer counts them."""


@_operator("fdn.stream.dead.drop", repetition="never", audited=True)
class DropDeadLetters(GroupQuery[int]):
    """Discards dead letters. The answer counts them."""
