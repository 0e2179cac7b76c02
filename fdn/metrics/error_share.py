"""The one definition of a service's error rate ("share"), for the overview, problems, alerts and the healer.

An error counts against the service that caused it. The classes in `CALLERS_FAULT` are usually the reply to a wrong
request, like HTTP 4xx, and do not count. They do count if fdn refused a request that the handler itself made, or could
not send the handler's result. An error that a callee's handler raised on purpose never becomes a fault, however many
handlers propagate it. Nor does a `NotFound` with the fact `unknown_id`, such as that of a task.

The traceback distinguishes the cases, so a successful message costs nothing. An error has *escaped* if it passed
through application code that did not raise it. The code closest to the handler decides, and stores its verdict on the
error. Further out, the traceback has lost the frames of a worker process or a client, and gained those of interceptors.
The verdict travels with the error, and is invisible to the caller's program.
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
    "is_handler_fault",
    "is_in_share",
)

E = TypeVar("E", bound=BaseException)

CALLERS_FAULT: Final = ("BadRequest", "Conflict", "Denied", "NotFound")
HANDLER_FAULTS: Final = "fdn_message_handler_faults_total"  # the metric for errors of those classes that do count

_CLASSES: Final[tuple[type[errors.Error], ...]] = tuple(getattr(errors, it) for it in CALLERS_FAULT)
_VERDICT: Final = "_is_handlers_fault"  # set through `vars`, because a user's subclass may be frozen


def is_handler_fault(error: BaseException) -> bool:
    """Return whether an error of a `CALLERS_FAULT` class is the handler's fault. The first verdict is kept."""
    if not isinstance(error, _CLASSES):
        return False
    if error._is_handlers_fault is None:
        vars(error)[_VERDICT] = _has_escaped(error)
    return bool(error._is_handlers_fault)


def blame_handler(error: E) -> E:
    """Count `error` against the handler, and return it. Use it when fdn refuses a handler's result."""
    if isinstance(error, _CLASSES):
        vars(error)[_VERDICT] = True
    return error


def blame_caller(error: E) -> E:
    """Count `error` against the caller, and return it. Use it for a request stream's error inside a handler."""
    if isinstance(error, _CLASSES):
        vars(error)[_VERDICT] = False
    return error


def is_in_share(metric: str, error: str) -> bool:
    """Return whether a series of `fdn_message_errors_total` or `HANDLER_FAULTS` counts. No error counts in both."""
    return is_callers_fault(error) == (metric == HANDLER_FAULTS)


def is_callers_fault(error: str) -> bool:
    """Return whether an error's name is in `CALLERS_FAULT`, or names a subclass that this process has loaded."""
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
    """Return whether an error is a refusal by fdn itself that has propagated through application code."""
    import traceback  # here, because it would add 3 ms to the import of a client

    names = error._class_names or [type(error).__module__]
    if not errors.is_refusal(error) or any(map(errors.is_application, names)):
        return False  # the application's own error, such as "sold out", is a reply for the original caller
    if error.facts.get("unknown_id"):
        return False  # a missing record, unlike a missing service, is a reply too
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_tb(error.__traceback__))
    return any(map(errors.is_application, modules))
