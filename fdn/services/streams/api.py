"""`node.streams` and `client.streams`: create, change, inspect and delete durable streams."""

import builtins
import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any, TypedDict, Unpack

from fdn._dataclass import dataclass
from fdn.durations import Duration, to_seconds
from fdn.errors import ConfigError
from fdn.handle import Handle
from fdn.port import Port

__all__ = ("StreamAdmin", "StreamInfo")


@dataclass(frozen=True, slots=True)
class StreamInfo:
    """The settings and the state of a durable stream. The counts are 0 if the leader did not answer.

    Attributes:
        name: The cluster-wide name.
        subjects: The subjects and patterns that the stream stores.
        copies: The wanted number of copies; 0 means up to three.
        keep: The age in seconds at which events are removed; 0 sets no limit.
        events_max: The number of events that are kept; 0 sets no limit.
        bytes_max: The size of the events that are kept; 0 sets no limit.
        dedup_window: The time in seconds during which an event id is remembered.
        leader: The name of the leading node; empty during a failover.
        holders: The names of the nodes that store a copy.
        epoch: The number of leaderships so far.
        first: The oldest retained sequence number.
        last: The newest sequence number.
        events: The number of retained events.
        bytes: The size of the stored events on one copy.
        behind: The number of batches that each follower lacks, by node name.
        problem: What needs an operator's attention; empty for a healthy stream.
    """

    name: str
    subjects: Sequence[str]
    copies: int
    keep: float
    events_max: int
    bytes_max: int
    dedup_window: float
    leader: str
    holders: Sequence[str]
    epoch: int
    first: int
    last: int
    events: int
    bytes: int
    behind: Mapping[str, int]
    problem: str


class _Changes(TypedDict, total=False):
    subjects: str | Sequence[str]
    copies: int
    keep: Duration
    events_max: int
    bytes_max: int | str
    dedup_window: Duration


class StreamAdmin(Handle):
    """Manages the cluster's durable streams: `node.streams`. Changes need a majority of the consensus voters."""

    def __init__(self, ask: Port) -> None:
        self._ask = ask.send

    def __repr__(self) -> str:
        return "<durable streams>"

    async def create(
        self,
        name: str,
        subjects: str | Sequence[str],
        *,
        copies: int = 0,
        keep: Duration = "7d",
        events_max: int = 0,
        bytes_max: int | str = 0,
        dedup_window: Duration = "2m",
    ) -> StreamInfo:
        """Create a stream, and return when the reachable members store its subjects. Repeating the call is harmless.

        Args:
            name: The cluster-wide name: 1 to 64 characters of `A-Z a-z 0-9 _ -`.
            subjects: The subjects or patterns to store.
            copies: The number of nodes that store the stream. 0 uses every node with a `data_dir`, up to three.
            keep: The age at which events are removed. 0 sets no limit.
            events_max: The number of events above which the oldest are removed. 0 sets no limit.
            bytes_max: The size above which the oldest events are removed, such as `"1GiB"`. 0 sets no limit.
            dedup_window: The time during which a second event with the same `id` is not stored.

        Raises:
            ConfigError: A value is invalid.
            Conflict: The stream exists with other settings, or another stream stores one of the subjects.
            NoQuorum: Too few members have a `data_dir`, or consensus has no majority.
        """
        limits = {"keep": keep, "events_max": events_max, "bytes_max": bytes_max, "dedup_window": dedup_window}
        return await self._declare("create", {"name": name, "subjects": subjects, "copies": copies, **limits})

    async def update(self, name: str, **settings: Unpack[_Changes]) -> StreamInfo:
        """Change the given settings, which are those of `create`. Lower limits remove events at once.

        Raises:
            NotFound: There is no such stream.
            Conflict: Another stream stores one of the subjects.
        """
        return await self._declare("update", {"name": name, **settings})

    async def update_group(
        self, stream: str, group: str, *, pattern: str | None = None, ordered_by: str | None = None
    ) -> None:
        """Change the pattern or the order of a durable group, which goes on from its position.

        Consumers with the former pattern stop. Unfinished events outside the new pattern leave the group.

        Args:
            stream: The stream's name.
            group: The group's `durable` name.
            pattern: The new subject or pattern. None keeps the pattern.
            ordered_by: The name of a payload field, or `""` for the order by `key=`. None keeps the order.

        Raises:
            NotFound: There is no such stream or group.
            BadRequest: No subject of the stream matches `pattern`.
        """
        change = {"stream": stream, "group": group, "pattern": pattern, "ordered_by": ordered_by}
        await self._ask("fdn.stream.group.update", change)

    async def purge(self, name: str) -> StreamInfo:
        """Remove all events of a stream, with their ids and retries. Settings, positions and dead letters stay.

        Raises:
            NotFound: There is no such stream.
        """
        return _info(await self._ask("fdn.stream.purge", {"name": name}))

    async def recover(self, name: str) -> StreamInfo:
        """Continue a stream from its running copies, after the permanent loss of a majority.

        Events that only the other copies hold are lost, even if those nodes return. A stream with a majority of its
        copies stays unchanged.

        Raises:
            NoQuorum: No copy is running.
        """
        return _info(await self._ask("fdn.stream.recover", {"name": name}))

    async def delete(self, name: str) -> None:
        """Delete a stream with its events, positions and dead letters.

        Raises:
            NotFound: There is no such stream.
        """
        await self._ask("fdn.stream.delete", {"name": name})

    async def info(self, name: str) -> StreamInfo:
        """Return the settings and the state of a stream.

        Raises:
            NotFound: There is no such stream.
        """
        return _info(await self._ask("fdn.stream.info", {"name": name}))

    async def list(self) -> builtins.list[StreamInfo]:
        """Return all streams, sorted by name."""
        found: builtins.list[StreamInfo] = []
        while page := await self._ask("fdn.stream.ls", {"after": found[-1].name if found else "", "limit": 500}):
            found += map(_info, page)
        return found

    async def _declare(self, verb: str, fields: dict[str, Any]) -> StreamInfo:
        for key in ("keep", "dedup_window"):
            if key in fields and not isinstance(fields[key], str | int | float):
                fields[key] = to_seconds(key, fields[key], error=ConfigError, longest=None)
        return _info(await self._ask(f"fdn.stream.{verb}", fields))


def _info(fields: Mapping[str, Any]) -> StreamInfo:
    return StreamInfo(**{field.name: fields[field.name] for field in dataclasses.fields(StreamInfo)})
