"""The running counters of one service."""

from dataclasses import dataclass

__all__ = ("ServiceCounts",)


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
