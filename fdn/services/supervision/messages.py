"""The messages between members and the leader of the trees' partition."""

from typing import Final, TypeAlias

import msgspec

from fdn.services.partitions.tenant import partition_of
from fdn.services.supervision.requests import DeathKind

__all__ = ("CAPABILITY", "PARTITION", "TENANT", "ChildRun", "HostReport", "RunEnd", "TreeRequest", "TreeStoreMessage")

TENANT: Final = "supervision"
PARTITION: Final = partition_of(TENANT)
CAPABILITY: Final = "child"  # marks the service that represents a child's function in the registry


class ChildRun(msgspec.Struct, frozen=True):
    """A run that a node should have. `arguments` is empty if the node has already reported the run."""

    path: str
    function: str
    index: int
    arguments: bytes
    headers: dict[str, str] | None = None  # the headers of the `spawn` call
    position: tuple[int, ...] = ()  # sorts the children of a tree in start order; copies have equal positions


class RunEnd(msgspec.Struct, frozen=True):
    """The kind and the reason of a run's end."""

    kind: DeathKind
    reason: str


class HostReport(msgspec.Struct, tag="HostReport"):
    """A node's report of all its runs, by run number. It is a long poll.

    The reply holds the runs that the node should have, and comes as soon as they differ from `running`.

    Attributes:
        generation: Rises with each restart of the node.
        number: Counts the reports of one `generation`, so that the leader can ignore a late duplicate.
        stopping: The runs that are in transition: they stop, or wait for their worker process. The reply omits them.
        wait_s: The longest time for which the leader may hold the reply.
    """

    generation: int
    number: int
    running: frozenset[int]
    stopping: frozenset[int]
    ended: dict[int, RunEnd]
    is_draining: bool
    wait_s: float


class TreeRequest(msgspec.Struct, tag="TreeRequest"):
    """An `fdn.child.*` request, as a member forwards it to the leader.

    Attributes:
        name: The request's name.
        payload: The encoded request.
        function: If set, the request may touch only a tree that runs nothing but this function.
        order: The request id, with which a retry acts once. See `fdn.services.log.reply_cache`.
    """

    name: str
    payload: msgspec.Raw
    function: str
    order: str


TreeStoreMessage: TypeAlias = HostReport | TreeRequest
