"""Counters of handled messages, for a node and for each of its services."""

import dataclasses
from dataclasses import dataclass

__all__ = ("DispatchStats", "ServiceCounts")


@dataclass(slots=True)
class ServiceCounts:
    """Counters of one service since this node began to serve it."""

    calls: int = 0
    casts: int = 0
    failed: int = 0  # failed casts, and calls whose handler raised something that is not an `fdn.Error`
    expired: int = 0  # dropped or cancelled at their deadline
    cancelled: int = 0  # calls cancelled by the caller or by the loss of its node
    overloaded: int = 0  # refused or dropped at a full mailbox
    queued: int = 0  # waiting in the mailbox
    running: int = 0  # calls accepted and not replied to yet
    superseded: int = 0  # waiting casts that a newer cast with `latest=` has replaced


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
    services: dict[str, ServiceCounts] = dataclasses.field(default_factory=dict, hash=False)  # counters by service name
    dropped: int = 0  # accepted casts and events that this node has dropped; its log gives the reasons
    superseded: int = 0  # waiting casts and events that a newer one with `latest=` has replaced
