"""Reports whether a node's replicas allow it to retire or to stop.

This module moves nothing. Each log's leader moves the replicas, as `fdn.services.log.placement` decides.
"""

import contextlib
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import Error
from fdn.runtime.parts.hand_over import PendingMove, StopSafety
from fdn.services.log.placement import is_majority
from fdn.services.log.records import LogMetadata, node_of

if TYPE_CHECKING:
    from fdn.services.log.part import LogsPart

__all__ = ("pending_moves", "safety_of_stop")

_DETAILED_MAX: Final = 3  # logs whose progress is requested from their leader, or that a warning names
_REQUEST_TIMEOUT_S: Final = 0.5


async def pending_moves(part: "LogsPart[Any]") -> list[PendingMove]:
    """Return one pending move for each log whose metadata lists a replica on this node."""
    records = [
        metadata
        for metadata in part.catalog.records.values()
        if part.kernel.identity.node in map(node_of, metadata.all_replicas)
    ]
    if not records and part.is_behind:
        return [PendingMove(f"the copies of new {part.NOUN}s", f"this node has not learned the newest {part.NOUN}s")]
    progress = {
        metadata.name: await _progress(part, metadata)
        for metadata in [it for it in records if it.moving_to][:_DETAILED_MAX]
    }
    has_consensus = any(
        it.raft_status and it.raft_status.role == "leader" for it in part.kernel.view().members.values()
    )
    consensus_obstacle = "" if has_consensus else "consensus has no leader"
    return [
        PendingMove(
            f"the copy of {part.NOUN} {metadata.name}",
            _obstacle(part, metadata) or consensus_obstacle,
            progress.get(metadata.name, ""),
        )
        for metadata in records
    ]


def safety_of_stop(part: "LogsPart[Any]") -> StopSafety:
    """Name the logs whose last running replica, or whose majority, depends on this node."""
    me = part.kernel.identity.node
    others = {replica for replica in part.health.up if node_of(replica) != me}
    records = [
        metadata
        for metadata in part.catalog.records.values()
        if me in map(node_of, part.health.up.intersection(metadata.copies))
    ]
    last = [metadata.name for metadata in records if others.isdisjoint(metadata.copies)]
    majority = [
        metadata.name
        for metadata in records
        if not others.isdisjoint(metadata.copies) and not is_majority(others, metadata.copies)
    ]
    found = (("the last copy", last), ("the majority", majority))
    return StopSafety(tuple(f"{what} of {_listed(part.NOUN, names)}" for what, names in found if names))


def _obstacle(part: "LogsPart[Any]", metadata: LogMetadata) -> str:
    """Return why this node's replica of a log cannot move now, or an empty string."""
    health = part.health
    # `fit` holds the stores that can take work, `up` those on living members, and `full` those whose disk is full or
    # failing.
    if not health.open:
        return "no other member with a data_dir and free disk space can take it"
    if not is_majority(health.up - health.full, metadata.copies):
        return part.timeout_reason(metadata.name)
    return ""


async def _progress(part: "LogsPart[Any]", metadata: LogMetadata) -> str:
    """Describe where a replica is moving, and how far the new replicas are behind."""
    names = sorted(map(part.name_of, metadata.moving_to))
    with contextlib.suppress(Error):
        timeout_s = part.kernel.control.stretched(_REQUEST_TIMEOUT_S, [part.leader_of(metadata.name)])
        behind = (await part.send_to_leader(metadata.name, "info", None, timeout_s=timeout_s))["behind"]
        names = [f"{name}, {behind[name]} batches behind" if behind.get(name) else name for name in names]
    return f"to {'; '.join(names)}"


def _listed(noun: str, names: list[str]) -> str:
    more = f" and {len(names) - _DETAILED_MAX} more" if names[_DETAILED_MAX:] else ""
    return f"{noun}{'s' * (len(names) > 1)} {', '.join(sorted(names)[:_DETAILED_MAX])}{more}"
