"""Formats and logs the exceptions of user code safely, and then releases the frames that they hold.

An exception becomes text here, and that text has no credentials. Its readers need no redaction of their own.

An exception class may raise in `__getattr__`, `__str__` or `__bool__`, and `traceback` and `logging` do not catch that.
Code that reports a user's exception must therefore report `printable(error)`.
"""

import contextlib
import traceback
import types
from typing import TYPE_CHECKING, Any, Final

from fdn.values.redaction import redacted

if TYPE_CHECKING:
    import logging

__all__ = (
    "drop_own_frames",
    "exc_info",
    "log_failure",
    "message_of",
    "printable",
    "raw_message_of",
    "release_frames",
    "summary_of",
    "traceback_text",
)

_LINKED_MAX: Final = 64
_PRINTED_MAX: Final = 256 * 1024  # characters of a traceback with its causes
_MESSAGE_MAX: Final = 4096  # characters of a reported message
_OWN_MODULES: Final = ("fdn.", "concurrent.futures.", "asyncio.")
# The descriptors of the base class, which no subclass can intercept.
_TRACEBACK, _CAUSE, _CONTEXT = (vars(BaseException)[name] for name in ("__traceback__", "__cause__", "__context__"))


def message_of(error: BaseException) -> str:
    """Return the beginning of an exception's message, redacted. Never raises."""
    message = raw_message_of(error)
    # The dots let the redaction recognise a password whose end is cut off.
    return redacted(message if len(message) <= _MESSAGE_MAX else message[:_MESSAGE_MAX] + "...")


def summary_of(error: BaseException) -> str:
    """Return an exception's class name and its redacted message."""
    return f"{type(error).__name__}: {message_of(error)}"


def raw_message_of(error: BaseException) -> str:
    """Return `str(error)`, or a placeholder if that raises. A group's message begins with its first three errors."""
    try:
        if isinstance(error, BaseExceptionGroup):
            kinds = [(it, getattr(it, "remote_type", "") or type(it).__name__) for it in error.exceptions[:3]]
            causes = [
                f"{kind}: {it.message if hasattr(it, 'remote_type') else raw_message_of(it)}" for it, kind in kinds
            ]
            return f"{'; '.join(causes)} [{error}]"
        return str(error)
    except BaseException as broken:
        return f"<{type(error).__name__} whose __str__ raised {type(broken).__name__}>"


def printable(error: BaseException) -> BaseException:
    """Return `error` if it can be logged safely, or else a substitute with its name, message and traceback."""
    with contextlib.suppress(BaseException):
        if sum(map(len, traceback.format_exception(error))) <= _PRINTED_MAX:
            str(error), repr(error), bool(error)  # a log handler may do each of these
            return error
    kind = type(error)
    names = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
    plain: Exception = type(kind.__name__, (Exception,), names)(message_of(error))
    return plain.with_traceback(_TRACEBACK.__get__(error))


def exc_info(error: BaseException) -> tuple[type[BaseException], BaseException, types.TracebackType | None]:
    """Return the `exc_info` tuple of a log record. Given the exception itself, `logging` would ignore a falsy one."""
    error = printable(error)
    return type(error), error, error.__traceback__


def traceback_text(error: BaseException) -> str:
    """Return the traceback as Python prints it, with its causes and notes, redacted. Never raises."""
    with contextlib.suppress(BaseException):
        if len(text := "".join(traceback.format_exception(error))) <= _PRINTED_MAX:
            return redacted(text)
    return redacted("".join(traceback.format_exception(printable(error))))


def drop_own_frames(error: BaseException, *, allow_empty: bool = False) -> None:
    """Remove the leading frames of fdn, asyncio and executors, so that the traceback begins at the user's code.

    A traceback without user code stays unchanged, unless `allow_empty` is set.
    """
    first = _TRACEBACK.__get__(error)
    while first is not None and str(first.tb_frame.f_globals.get("__name__")).startswith(_OWN_MODULES):
        first = first.tb_next
    if first is not None or allow_empty:
        _TRACEBACK.__set__(error, first)


def log_failure(log: "logging.Logger", error: BaseException, message: str, *values: object, **extra: Any) -> None:
    """Log a handler's exception, and release its frames. The traceback cannot be reported afterwards."""
    with contextlib.suppress(Exception):  # a failing log handler prints the exception being handled, which may raise
        log.error(message, *values, exc_info=exc_info(error), extra=extra, stacklevel=2)
    release_frames(error)


def release_frames(error: BaseException) -> None:
    """Drop the tracebacks of a reported exception and of its causes.

    A traceback holds the handler's locals, and forms a reference cycle with any future or frame that holds the
    exception. `traceback.clear_frames` is no alternative: it closes each suspended coroutine that the exception has
    passed through.
    """
    linked: list[BaseException | None] = [error]
    # the list grows during the loop: a breadth-first walk over causes, contexts and group members
    for each in linked:
        if each is not None and isinstance(_TRACEBACK.__get__(each), types.TracebackType):
            _TRACEBACK.__set__(each, None)
            if len(linked) < _LINKED_MAX:
                linked += _CAUSE.__get__(each), _CONTEXT.__get__(each)
                linked += vars(BaseExceptionGroup)["exceptions"].__get__(each) if _is_group(each) else ()


def _is_group(error: BaseException) -> bool:
    return issubclass(type(error), BaseExceptionGroup)
