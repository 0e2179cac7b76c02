"""The `fdn.stream.*` requests of readers and consumer groups.

A node replies to `FindStreams` and `FindFormerStreams` itself, and forwards every other request to the stream's leader.
Every request may arrive twice. Events travel as one packed list, so a node forwards them to a client without decoding
them.
"""

import functools
from typing import Annotated, Any, Final, Literal, NamedTuple, TypedDict

import msgspec

from fdn.parts import ADMIN, Permission
from fdn.system_requests.typed import A, Request, request

__all__ = (
    "POLL_S",
    "PULL_EVENTS_MAX",
    "DeleteGroup",
    "DropDeadLetters",
    "EventOutcome",
    "FindFormerStreams",
    "FindGroup",
    "FindStreams",
    "FoundGroup",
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
# the description of a group or of dead letters, as the commands print it
_Row = dict[str, Any]
# The leader checks the permissions of the requesting member, so a node's own port needs no further check.
_reader = functools.partial(request, permission=Permission("subscribe", "{pattern}"), trusts_own_node=True)
# These two decorators declare a request: for anyone who may subscribe to its pattern, and for administrators.
_operator = functools.partial(request, permission=ADMIN, trusts_own_node=True)


@_reader("fdn.stream.find", retry_safety="read")
class FindStreams(Request[list[str]]):
    """Requests the names of the streams that can hold subjects of `pattern`."""

    pattern: str


@_reader("fdn.stream.former", retry_safety="read")
class FindFormerStreams(Request[list[str]]):
    """Requests the names of the streams that have stopped storing `pattern`, and may still hold its events.

    With `group`, the reply has only the streams in which that group has unfinished events. A positive `wait_s`
    shortens the wait for each stream's leader.
    """

    pattern: str
    group: str = ""
    wait_s: float = 0.0


class LeaderQuery(Request[A]):
    """A request that the leader of `stream` serves."""

    stream: str


class ReadPage(TypedDict):
    """The reply to `ReadEvents`.

    Attributes:
        events: The packed list of `StoredEvent`s.
        next: The sequence number to read next.
        first: The stream's oldest retained sequence number.
        last: The stream's newest sequence number.
        uid: Distinguishes the stream from a later stream with the same name.
    """

    events: bytes
    next: int
    first: int
    last: int
    uid: str


class PulledEvents(TypedDict):
    """The reply to `PullEvents`.

    Attributes:
        events: The packed list of `StoredEvent`s, run after run. A run is a sequence of events with one key.
        runs: For each run, the attempt numbers of its events.
        beat_s: The heartbeat interval: the consumer should pull at least this often.
        waited_s: How long the leader waited for events before it replied.
    """

    events: bytes
    runs: list[list[int]]
    beat_s: float
    waited_s: float


@_reader("fdn.stream.read", retry_safety="read")
class ReadEvents(LeaderQuery[ReadPage]):
    """Reads one page of a replay. `about` selects the events that mention a key or trace id."""

    PACKED = ("events",)

    pattern: str
    start: _Count = 1
    since: _Seconds = 0.0
    wait: bool = False
    about: list[str] = []


class FoundGroup(TypedDict):
    """The reply to `FindGroup`.

    Attributes:
        since: The time from which the group reads its pattern; None if its stored position lacks that time.
        is_finished: Whether the group has no unread event, unacknowledged event or dead letter.
    """

    since: float | None
    is_finished: bool


@_reader("fdn.stream.group.find", retry_safety="read")
class FindGroup(LeaderQuery[FoundGroup | None]):
    """Looks for a group with this name and pattern, and creates none."""

    pattern: str
    group: str


@_reader("fdn.stream.join", retry_safety="idempotent")
class JoinGroup(LeaderQuery[int]):
    """Creates a group unless it exists, and returns the group's id.

    With a `since` of None, a new group starts at the stream's end. With `adapt`, an existing group without consumers
    adopts `ordered_by` and `pattern`, provided that `pattern` includes its current pattern. It then reads the added
    subjects from the time `declared_at` on.
    """

    pattern: str
    group: str
    ordered_by: _Name = ""
    since: _Seconds | None = 0.0
    adapt: bool = False
    declared_at: _Seconds = 0.0


@_operator("fdn.stream.group.update", retry_safety="never", audited=True)
class UpdateGroup(LeaderQuery[_Row]):
    """Changes a group, which keeps its position. None leaves a field unchanged. `order` is the request id."""

    group: str
    pattern: str | None = None
    ordered_by: _Name | None = None
    order: _Name = ""


class _ConsumerRequest(LeaderQuery[A]):
    """A request of one consumer. `id` is the group's id, which `JoinGroup` has returned."""

    pattern: str
    group: str
    id: int
    consumer: Annotated[str, msgspec.Meta(min_length=1, max_length=256)]  # NODE_ID/GENERATION/RANDOM on a member


@_reader("fdn.stream.pull", retry_safety="deduplicated")
class PullEvents(_ConsumerRequest[PulledEvents]):
    """Fetches events for a consumer, and serves as its heartbeat.

    Attributes:
        number: The consumer's count of its pulls. A retry has the same number, and gets the same events.
        count: The most events to return; 0 for a pure heartbeat.
        holding: The earlier pulls whose events the consumer still holds. The leader takes back the events of the
            others.
        stands: Whether this is a long poll, which an idle consumer on a member uses. The leader then waits for an event
            for as long as the member renews the poll.
    """

    PACKED = ("events",)

    number: _Count
    count: Annotated[int, msgspec.Meta(ge=0, le=PULL_EVENTS_MAX)]
    holding: set[int]
    stands: bool = False


class EventOutcome(NamedTuple):
    """The result of one delivery.

    Attributes:
        sequence: The event's sequence number.
        pull: The number of the pull that returned the event.
        kind: `handled` acknowledges the event, and `failed` uses up one retry. `interrupted` releases it without using
            a retry, and `unbegun` without counting the attempt. `crashed` counts towards `consumers.crashes_max`.
        error: One line that describes the failure.
        traceback: The end of the failure's traceback.
    """

    sequence: int
    pull: int
    kind: Literal["handled", "failed", "interrupted", "unbegun", "crashed"]
    error: Annotated[str, msgspec.Meta(max_length=1024)] = ""
    traceback: Annotated[str, msgspec.Meta(max_length=16_384)] = ""


@_reader("fdn.stream.settle", retry_safety="deduplicated")
class SettleEvents(_ConsumerRequest[None]):
    """Reports outcomes. With `leave`, the consumer gives back all other events.

    With `is_pause_requested`, each failed event waits for exactly `backoff_s`. Otherwise that is the first backoff.
    """

    outcomes: list[EventOutcome]
    retries: _Count = 0
    backoff_s: _Seconds = 0.5
    leave: bool = False
    is_pause_requested: bool = False


class GroupQuery(LeaderQuery[A]):
    """An operator's request. An empty `group` selects all groups, and a `sequence` of 0 all dead letters.

    `order` is the request id: a change takes effect once for each id. See `fdn.services.log.reply_cache`.
    """

    group: str = ""
    sequence: _Count = 0
    limit: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 100
    order: _Name = ""


@_operator("fdn.stream.groups", retry_safety="read")
class ListGroups(GroupQuery[list[_Row]]):
    """Requests the consumers and the backlog of groups."""


@_operator("fdn.stream.group.delete", retry_safety="never", audited=True)
class DeleteGroup(GroupQuery[None]):
    """Removes a group with its position and dead letters."""


@_operator("fdn.stream.dead.ls", retry_safety="read")
class ListDeadLetters(GroupQuery[_Row]):
    """Requests one page of dead letters. The reply has their `total`, and the page as `letters`."""

    newest: bool = False  # list the newest dead letters first
    offset: _Count = 0  # dead letters to skip


@_operator("fdn.stream.dead.show", retry_safety="read")
class ShowDeadLetter(GroupQuery[_Row]):
    """Requests one dead letter with its event and traceback."""

    PACKED = ("event",)


@_operator("fdn.stream.dead.retry", retry_safety="never", audited=True)
class RetryDeadLetters(GroupQuery[int]):
    """Delivers dead letters again. The reply is their number."""


@_operator("fdn.stream.dead.drop", retry_safety="never", audited=True)
class DropDeadLetters(GroupQuery[int]):
    """Discards dead letters. The reply is their number."""
