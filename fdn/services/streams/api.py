"""`node.streams` and `client.streams`: create, change, inspect and delete durable streams."""

import builtins
from collections.abc import Sequence
from typing import Any, TypedDict, Unpack

from fdn.errors import ConfigError
from fdn.services.streams.consumers.requests import (
    UpdateGroup,
)
from fdn.services.streams.requests import (
    CreateStream,
    DeleteStream,
    DescribeStream,
    ListStreams,
    PurgeStream,
    RecoverStream,
    StreamInfo,
    UpdateStream,
)
from fdn.system_requests.handle import Handle
from fdn.system_requests.typed import Port
from fdn.values.durations import Duration, to_seconds

__all__ = ("StreamAdmin", "StreamInfo")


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
        self._port = ask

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
        return await self._port.send_request(
            CreateStream(name, _sendable({"subjects": subjects, "copies": copies, **limits}))
        )

    async def update(self, name: str, **settings: Unpack[_Changes]) -> StreamInfo:
        """Change the given settings, which are those of `create`. Lower limits remove events at once.

        Raises:
            NotFound: There is no such stream.
            Conflict: Another stream stores one of the subjects.
        """
        return await self._port.send_request(UpdateStream(name, _sendable({**settings})))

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
        await self._port.send_request(UpdateGroup(stream, group, pattern, ordered_by))

    async def purge(self, name: str) -> StreamInfo:
        """Remove all events of a stream, with their ids and retries. Settings, positions and dead letters stay.

        Raises:
            NotFound: There is no such stream.
        """
        return await self._port.send_request(PurgeStream(name))

    async def recover(self, name: str) -> StreamInfo:
        """Continue a stream from its running copies, after the permanent loss of a majority.

        Events that only the other copies hold are lost, even if those nodes return. A stream with a majority of its
        copies stays unchanged.

        Raises:
            NoQuorum: No copy is running.
        """
        return await self._port.send_request(RecoverStream(name))

    async def delete(self, name: str) -> None:
        """Delete a stream with its events, positions and dead letters.

        Raises:
            NotFound: There is no such stream.
        """
        await self._port.send_request(DeleteStream(name))

    async def info(self, name: str) -> StreamInfo:
        """Return the settings and the state of a stream.

        Raises:
            NotFound: There is no such stream.
        """
        return await self._port.send_request(DescribeStream(name))

    async def list(self) -> builtins.list[StreamInfo]:
        """Return all streams, sorted by name."""
        found: builtins.list[StreamInfo] = []
        while page := await self._port.send_request(ListStreams(found[-1].name if found else "", 500)):
            found += page
        return found


def _sendable(settings: dict[str, Any]) -> dict[str, Any]:
    for key in ("keep", "dedup_window"):
        if key in settings and not isinstance(settings[key], str | int | float):
            settings[key] = to_seconds(key, settings[key], error=ConfigError, longest=None)
    return settings
