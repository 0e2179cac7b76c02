"""The `fdn.stream.*` requests that manage streams. `docs/spec/0003-streams.md` lists them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self

from fdn.errors import BadRequest
from fdn.parts import ADMIN, FREE, Permission
from fdn.services.log.records import LogMetadata
from fdn.system_requests.typed import A, Request, request

__all__ = (
    "AwaitCatalog",
    "CreateStream",
    "DeleteStream",
    "DescribeStream",
    "ListStreams",
    "PurgeStream",
    "ReadCatalog",
    "RecoverStream",
    "StreamInfo",
    "UpdateStream",
)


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


class _StreamRequest(Request[A]):
    """A request about the stream `name`."""

    name: str

    @classmethod
    def from_payload(cls, payload: Any) -> Self:
        if isinstance(payload, dict) and not isinstance(payload.get("name"), str):
            raise BadRequest(f"name={payload.get('name')!r}", hint="pass the name of a stream")
        return super().from_payload(payload)


class _Declaration(_StreamRequest[StreamInfo]):
    """A request with a stream's settings, which the node checks as it checks its own.

    On the wire, the settings and the name form one flat map.
    """

    settings: dict[str, Any]

    def to_payload(self) -> Any:
        payload = super().to_payload()
        return {**payload["settings"], "name": payload["name"]}

    @classmethod
    def from_payload(cls, payload: Any) -> Self:
        if isinstance(payload, dict):
            settings = {key: value for key, value in payload.items() if key != "name"}
            payload = {"name": payload.get("name"), "settings": settings}
        return super().from_payload(payload)

    @classmethod
    def from_client(cls, payload: Any) -> Self:
        return cls.from_payload(payload)


# Consensus checks a node's right to change the streams' metadata records, so a node's own handle needs no further rule.
@request("fdn.stream.create", ADMIN, "idempotent", trusts_own_node=True)
class CreateStream(_Declaration):
    """Creates a stream, unless it exists with these settings."""


@request("fdn.stream.update", ADMIN, "never", audited=True, trusts_own_node=True)
class UpdateStream(_Declaration):
    """Changes the given settings of a stream."""


@request("fdn.stream.purge", ADMIN, "never", audited=True, trusts_own_node=True)
class PurgeStream(_StreamRequest[StreamInfo]):
    """Removes all events of a stream."""


@request("fdn.stream.recover", ADMIN, "never", audited=True, trusts_own_node=True)
class RecoverStream(_StreamRequest[StreamInfo]):
    """Continues a stream from its running replicas."""


@request("fdn.stream.delete", ADMIN, "never", audited=True, trusts_own_node=True)
class DeleteStream(_StreamRequest[None]):
    """Deletes a stream."""


@request("fdn.stream.info", ADMIN, "read", trusts_own_node=True)
class DescribeStream(_StreamRequest[StreamInfo]):
    """Requests the settings and the state of a stream."""


@request("fdn.stream.ls", ADMIN, "read", trusts_own_node=True)
class ListStreams(Request[list[StreamInfo]]):
    """Requests the streams whose names follow `after`."""

    after: str = ""
    limit: int | None = None


@request("fdn.stream.known", Permission("write", "fdn.streams/>"), "read")
class AwaitCatalog(Request[str]):
    """Waits until a member's catalog has reached version `serial`.

    The reply names the member's store, if that can take a replica.
    """

    serial: int


@request("fdn.stream.rows", FREE, "read")  # a member that cannot learn the streams could publish nothing
class ReadCatalog(Request[tuple[int, list[LogMetadata], dict[str, tuple[str, ...]]]]):
    """Requests a member's catalog version, its records after the name `after`, and its planned streams' subjects."""

    after: str
