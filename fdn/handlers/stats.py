"""Snapshots of the counters of handled messages.

The module loads at the first snapshot, because each dataclass would slow a node's start.
"""

from collections.abc import Iterable, Mapping
from dataclasses import astuple, dataclass, field, replace

from fdn.handlers.services import Service, ServiceCounts
from fdn.handlers.worker_tasks import WorkerTasks

__all__ = ("DispatchStats", "counts_by_name")


@dataclass(frozen=True, slots=True)
class DispatchStats:
    """A node's counters of received calls and casts, since its start."""

    calls: int  # CALLs received
    casts: int
    failed: int  # handlers that raised something that is not an `fdn.Error`
    expired: int  # requests dropped or cancelled at their deadline
    cancelled: int  # calls cancelled by the caller or by the loss of its node
    overloaded: int  # refused (calls) or dropped (casts) at a full mailbox
    not_found: int
    queued: int  # requests waiting in mailboxes
    running: int  # calls accepted and not replied to yet
    overruns: int  # items of request streams beyond the granted credit
    services: dict[str, ServiceCounts] = field(default_factory=dict, hash=False)  # counters by service name
    dropped: int = 0  # accepted casts and events that this node has dropped; its log gives the reasons
    superseded: int = 0  # waiting casts and events that a newer one with `latest=` has replaced


def counts_by_name(
    mailboxes: Iterable[tuple[Service, WorkerTasks]], running: Mapping[Service, int]
) -> dict[str, ServiceCounts]:
    """Return the counters of each application service, summed over its instances on this node."""
    found: dict[str, ServiceCounts] = {}
    for service, workers in mailboxes:
        if not service.system:
            counts = replace(service.counts, queued=workers.queued, running=running[service])
            if service.name in found:
                counts = ServiceCounts(*map(sum, zip(astuple(counts), astuple(found[service.name]), strict=True)))
            found[service.name] = counts
    return found
