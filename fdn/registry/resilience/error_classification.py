"""Classifies a call's error: whether it counts against the service, and whether the call may be retried."""

from typing import Final

from fdn.calls.retry import was_not_begun
from fdn.errors import DeadlineExceeded, Error, Overloaded, RemoteError, Unreachable, WorkerDied, is_outage

__all__ = ("is_failure", "may_retry")

# An error reply such as `NotFound` or `BadRequest` is not listed: it shows that the service works.
_FAILURES: Final = (DeadlineExceeded, Overloaded, RemoteError, Unreachable, WorkerDied)


def is_failure(error: BaseException) -> bool:
    """Return whether an error counts as a failure of the service, rather than of the caller."""
    return isinstance(error, _FAILURES)


def may_retry(error: Error, node: str, idempotent: bool) -> bool:
    """Return whether a retry could help, and cannot do harm.

    A `RemoteError` is the handler's own error, and would recur.

    Args:
        node: The node of the failed attempt; empty for any node.
        idempotent: Whether the call may run twice.
    """
    if "breaker" in error.facts and not error.node:
        return False  # the local breaker is open, and a retry would defeat it
    return was_not_begun(error, node) or (idempotent and is_outage(error))
