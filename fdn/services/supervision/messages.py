"""The messages between members and the leader of the trees' partition."""

from typing import Final, TypeAlias

import msgspec

from fdn.services.partitions.tenant import partition_of
from fdn.services.supervision.requests import DeathKind

__all__ = ("CAPABILITY", "PARTITION", "TENANT", "ChildRun", "HostReport", "LedgerMessage", "RunEnd", "TreeRequest")

TENANT: Final = "supervision"
PARTITION: Final = partition_of(TENANT)
CAPABILITY: Final = "child"  # marks the service that stands for a child's function


class ChildRun(msgspec.Struct, frozen=True):
    """A run that a node must have. `arguments` is empty if the node has reported the run already."""

    path: str
    function: str
    index: int
    arguments: bytes
    headers: dict[str, str] | None = None  # of the spawner


class RunEnd(msgspec.Struct, frozen=True):
    """How a run has ended."""

    kind: DeathKind
    reason: str


class HostReport(msgspec.Struct, tag=True):
    """All runs of one node, by number. The answer holds the wanted runs, as soon as they differ from `running`.

    Attributes:
        number: Counts the reports of one `generation`, so that the leader can ignore a repeated old one.
    """

    generation: int
    number: int
    running: frozenset[int]
    stopping: frozenset[int]
    ended: dict[int, RunEnd]
    is_draining: bool
    wait_s: float


class TreeRequest(msgspec.Struct, tag=True):
    """An `fdn.child.*` request. With `function`, it may touch only a tree that runs nothing but that function.

    A request with an `order` acts once. See `fdn.services.log.orders`.
    """

    name: str
    payload: msgspec.Raw
    function: str = ""
    order: str = ""


LedgerMessage: TypeAlias = HostReport | TreeRequest
