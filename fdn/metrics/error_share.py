"""The one definition of a service's error share, for the overview, the list of problems and alerts."""

from typing import Final

from fdn import errors

__all__ = ("CALLERS_FAULT", "error_share", "is_callers_fault")

# These errors are correct answers to a wrong request, and do not count against a service.
CALLERS_FAULT: Final = ("BadRequest", "Conflict", "Denied", "NotFound")


def is_callers_fault(error: str) -> bool:
    """Return whether an error's name is in `CALLERS_FAULT`, or is that of a subclass which this process has."""
    classes: list[type] = [getattr(errors, it) for it in CALLERS_FAULT]
    while classes and classes[-1].__name__ != error:
        classes += classes.pop().__subclasses__()
    return bool(classes)


def error_share(handled: float, handled_failed: float, sent: float, sent_failed: float) -> float:
    """Return the failed share of a service's calls and casts, from the counts of its handlers and of its callers.

    The higher count wins: only callers see a call that reaches no handler, and only handlers see a client's call.
    """
    attempts = max(handled, sent)
    return min(1.0, max(handled_failed, sent_failed) / attempts) if attempts > 0 else 0.0
