"""The one definition of a service's error share, for the overview, the list of problems and alerts."""

from typing import Final

__all__ = ("CALLERS_FAULT", "error_share")

# These errors are correct answers to a wrong request, and do not count against a service.
CALLERS_FAULT: Final = ("BadRequest", "Conflict", "Denied", "NotFound")


def error_share(handled: float, handled_failed: float, sent: float, sent_failed: float) -> float:
    """Return the failed share of a service's calls and casts, from the counts of its handlers and of its callers.

    The higher count wins: only callers see a call that reaches no handler, and only handlers see a client's call.
    """
    attempts = max(handled, sent)
    return min(1.0, max(handled_failed, sent_failed) / attempts) if attempts > 0 else 0.0
