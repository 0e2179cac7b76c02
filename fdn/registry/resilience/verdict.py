"""Classifies a call's error: whether it counts against the service, and whether the call may be retried."""

from typing import Final

from fdn.calls.retry import was_not_begun
from fdn.errors import DeadlineExceeded, Error, Overloaded, RemoteError, Unreachable, WorkerDied, is_outage

__all__ = ("is_failure", "may_repeat")

# An answer such as `NotFound` or `BadRequest` is one all the same: the service works.
_FAILURES: Final = (DeadlineExceeded, Overloaded, RemoteError, Unreachable, WorkerDied)


def is_failure(error: BaseException) -> bool:
    """Whether the service has failed, rather than the caller."""
    return isinstance(error, _FAILURES)


def may_repeat(error: Error, asked: str, idempotent: bool) -> bool:
    """Whether another try is right: it could help, and cannot do harm.

    A `RemoteError` is the handler's own, and would come again.

    Args:
        asked: The node, or empty for whichever it was.
        idempotent: Whether the call may run twice.
    """
    if "breaker" in error.facts and not error.node:
        return False  # it is there to keep calls away
    return was_not_begun(error, asked) or (idempotent and is_outage(error))
