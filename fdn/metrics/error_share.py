"""The one definition of a service's error share, for the overview, the list of problems, alerts and the healer.

An error counts where it was caused. The classes of `CALLERS_FAULT` usually answer a wrong request, and do not count.
They are the handler's fault if fdn refuses the handler's own request, or cannot send its result. An error that a
callee's handler has raised stays an answer, however many handlers pass it on.

The traceback tells which, so a message that succeeds pays nothing: an escaped error has passed through the
application's code, which did not raise it. The code next to a handler judges, and the first verdict stays on the error.
Further out, the traceback has lost the frames of a worker process or a client, and gained those of interceptors.
The verdict travels with the error, and changes nothing that a caller's program sees.
"""

from typing import Final, TypeVar

from fdn import errors

__all__ = (
    "CALLERS_FAULT",
    "HANDLER_FAULTS",
    "blame_caller",
    "blame_handler",
    "error_share",
    "is_callers_fault",
    "is_in_share",
    "judge_fault",
)

E = TypeVar("E", bound=BaseException)

CALLERS_FAULT: Final = ("BadRequest", "Conflict", "Denied", "NotFound")
HANDLER_FAULTS: Final = "fdn_message_handler_faults_total"  # the errors of those classes that count

_CLASSES: Final[tuple[type[errors.Error], ...]] = tuple(getattr(errors, it) for it in CALLERS_FAULT)
_VERDICT: Final = "_is_handlers_fault"  # set through `vars`, because a user's subclass may be frozen


def judge_fault(error: BaseException) -> bool:
    """Return whether an error that has left a handler counts against it, despite its class. Keep the verdict."""
    if not isinstance(error, _CLASSES):
        return False
    if error._is_handlers_fault is None:
        vars(error)[_VERDICT] = _has_escaped(error)
    return bool(error._is_handlers_fault)


def blame_handler(error: E) -> E:
    """Mark the refusal of a handler's result, which fdn raises outside the handler. Returns `error`."""
    if isinstance(error, _CLASSES):
        vars(error)[_VERDICT] = True
    return error


def blame_caller(error: E) -> E:
    """Mark an error of the caller's request stream, which fdn raises inside the handler. Returns `error`."""
    if isinstance(error, _CLASSES):
        vars(error)[_VERDICT] = False
    return error


def is_in_share(metric: str, error: str) -> bool:
    """Return whether a series of `fdn_message_errors_total` or `HANDLER_FAULTS` counts. No error counts in both."""
    return is_callers_fault(error) == (metric == HANDLER_FAULTS)


def is_callers_fault(error: str) -> bool:
    """Return whether an error's name is in `CALLERS_FAULT`, or is that of a subclass which this process has."""
    classes: list[type] = list(_CLASSES)
    while classes and classes[-1].__name__ != error:
        classes += classes.pop().__subclasses__()
    return bool(classes)


def error_share(handled: float, handled_failed: float, sent: float, sent_failed: float) -> float:
    """Return the failed share of a service's calls and casts, from the counts of its handlers and of its callers.

    The higher count wins: only callers see a call that reaches no handler, and only handlers see a client's call.
    """
    attempts = max(handled, sent)
    return min(1.0, max(handled_failed, sent_failed) / attempts) if attempts > 0 else 0.0


def _has_escaped(error: errors.Error) -> bool:
    import traceback  # here, because it would add 3 ms to the import of a client

    names = error._subclass["names"] if error._subclass else [type(error).__module__]
    if not errors.is_refusal(error) or any(map(errors.is_application, names)):
        return False  # the application's error is an answer for the first caller, such as "sold out"
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_tb(error.__traceback__))
    return any(map(errors.is_application, modules))
