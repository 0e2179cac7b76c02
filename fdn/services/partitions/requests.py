"""The `fdn.partition.*` requests, which list, create and recover the partitions."""

from typing import Final

import msgspec

from fdn.parts import ADMIN, MEMBERS, Permission
from fdn.services.log.records import LogMetadata
from fdn.services.partitions.tenant import PARTITIONS
from fdn.system_requests.typed import Request, request

__all__ = (
    "NAMES",
    "AwaitPartitions",
    "CreatePartitions",
    "ListPartitions",
    "PartitionInfo",
    "ReadPartitionCatalog",
    "RecoverPartitions",
)

NAMES: Final = tuple(map(str, range(PARTITIONS)))  # the names of the partitions' logs


class PartitionInfo(msgspec.Struct, frozen=True):
    """The state of one partition.

    Attributes:
        leader: The name of the leading node; empty during a failover.
        holders: The names of the nodes with a replica.
        storage: `disk` or `memory`.
        behind: The number of committed batches that each follower lacks, by node name.
        problem: What is wrong, or an empty string.
    """

    number: int
    leader: str
    holders: list[str]
    epoch: int
    storage: str
    behind: dict[str, int]
    problem: str


@request("fdn.partition.ls", ADMIN, "read", trusts_own_node=True)
class ListPartitions(Request[list[PartitionInfo]]):
    """Requests the state of all partitions. The reply is empty before their first use."""


@request("fdn.partition.recover", ADMIN, "never", audited=True)
class RecoverPartitions(Request[list[PartitionInfo]]):
    """Continues each partition without a majority on its running replicas. `empty` recreates those without any."""

    empty: bool = False


# The first task may come from a member that may not write the partitions' metadata.
@request("fdn.partition.create", MEMBERS, "idempotent")
class CreatePartitions(Request[None]):
    """Creates the empty partitions, unless they exist."""


@request("fdn.partition.known", Permission("write", "fdn.partitions/>"), "read")
class AwaitPartitions(Request[str]):
    """Waits until a member knows the declaration `serial`. The reply names its store, if that can take a replica."""

    serial: int


@request("fdn.partition.rows", MEMBERS, "read")
class ReadPartitionCatalog(Request[tuple[int, list[LogMetadata], dict[str, tuple[str, ...]]]]):
    """Requests a member's catalog serial, and the partitions' metadata records that follow `after`."""

    after: str
