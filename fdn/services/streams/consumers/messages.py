"""The requests that a stream's leader answers for readers, and the way to send them.

Every request may arrive twice. Events travel as one packed list, so a node passes them on to a client unread.
"""

from collections.abc import Awaitable, Callable
from typing import Annotated, Any, Final, Literal, NamedTuple

import msgspec

from fdn.errors import DeadlineExceeded, Error

__all__ = (
    "POLL_S",
    "PULL_EVENTS_MAX",
    "EventOutcome",
    "GroupQuery",
    "JoinGroup",
    "PullEvents",
    "ReadEvents",
    "SettleEvents",
    "StreamAccess",
    "UpdateGroup",
    "is_passing",
)

POLL_S: Final = 5.0  # the longest wait of a request for new events
PULL_EVENTS_MAX: Final = 4096
_Count = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
_Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e12)]
_Name = Annotated[str, msgspec.Meta(max_length=256)]


class StreamAccess(NamedTuple):
    """What a reader needs from its node or client. For a blocking reader, `ask` and `sleep` never suspend."""

    ask: Callable[[str, dict[str, Any], float], Awaitable[Any]]  # takes a request, its payload and a timeout
    sleep: Callable[[float], Awaitable[None]]
    wall: Callable[[], float]
    timeout_s: float


def is_passing(error: Error) -> bool:
    """Return whether a repeated request may succeed."""
    return error.transient or isinstance(error, DeadlineExceeded)


class ReadEvents(msgspec.Struct):
    """`fdn.stream.read`: one page of a replay. `about` selects the events that mention a key or trace id."""

    stream: str
    pattern: str
    start: _Count = 1
    since: _Seconds = 0.0
    wait: bool = False
    about: list[str] = []


class JoinGroup(msgspec.Struct):
    """`fdn.stream.join`: create a group unless it exists. With a `since` of None, it starts at the stream's end.

    With `adapt`, a group without consumers takes the order, and a pattern that includes its own.
    """

    stream: str
    pattern: str
    group: str
    ordered_by: _Name = ""
    since: _Seconds | None = 0.0
    adapt: bool = False


class UpdateGroup(msgspec.Struct):
    """`fdn.stream.group.update`: change a group, which keeps its position. None leaves a field as it is."""

    stream: str
    group: str
    pattern: str | None = None
    ordered_by: _Name | None = None


class _OfConsumer(msgspec.Struct):
    stream: str
    pattern: str
    group: str
    id: int
    consumer: Annotated[str, msgspec.Meta(min_length=1, max_length=256)]  # NODE_ID/GENERATION/RANDOM on a member


class PullEvents(_OfConsumer):
    """`fdn.stream.pull`: take events, and renew the hold on the events of the earlier pulls in `holding`."""

    number: _Count
    count: Annotated[int, msgspec.Meta(ge=0, le=PULL_EVENTS_MAX)]
    holding: set[int]


class EventOutcome(NamedTuple):
    """The end of one delivery."""

    sequence: int
    pull: int
    kind: Literal["handled", "failed", "interrupted", "unbegun"]
    error: Annotated[str, msgspec.Meta(max_length=1024)] = ""
    traceback: Annotated[str, msgspec.Meta(max_length=16_384)] = ""


class SettleEvents(_OfConsumer):
    """`fdn.stream.settle`: report outcomes. With `leave`, the consumer gives back all other events."""

    outcomes: list[EventOutcome]
    retries: _Count = 0
    backoff_s: _Seconds = 0.5
    leave: bool = False


class GroupQuery(msgspec.Struct):
    """An operator's request. An empty `group` selects all groups, and a `sequence` of 0 all dead letters."""

    stream: str
    group: str = ""
    sequence: _Count = 0
    limit: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 100
    newest: bool = False  # list the newest dead letters first
    offset: _Count = 0  # dead letters to skip
