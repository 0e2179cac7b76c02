"""Report a user's exception, whatever its class does, and then let go of the frames that it holds.

An exception class may raise in `__getattr__`, `__str__` or `__bool__`, and `traceback` and `logging` pass that on.
Whatever reports an exception of user code therefore reports `printable(error)`.
"""

import contextlib
import traceback
import types
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    import logging

__all__ = ("drop_own_frames", "exc_info", "log_failure", "message_of", "printable", "release_frames", "traceback_text")

_LINKED_MAX: Final = 64
_PRINTED_MAX: Final = 256 * 1024  # characters of a traceback with its causes
_MESSAGE_MAX: Final = 4096  # characters that a plain exception keeps
_OWN_MODULES: Final = ("fdn.", "concurrent.futures.", "asyncio.")
# The descriptors of the base class, which no subclass can intercept.
_TRACEBACK, _CAUSE, _CONTEXT = (vars(BaseException)[name] for name in ("__traceback__", "__cause__", "__context__"))


def message_of(error: BaseException) -> str:
    """Return `str(error)`, or a note that it fails. The message of a group begins with its first errors."""
    try:
        if isinstance(error, BaseExceptionGroup):
            kinds = [(it, getattr(it, "remote_type", "") or type(it).__name__) for it in error.exceptions[:3]]
            causes = [f"{kind}: {it.message if hasattr(it, 'remote_type') else message_of(it)}" for it, kind in kinds]
            return f"{'; '.join(causes)} [{error}]"
        return str(error)
    except BaseException as broken:
        return f"<{type(error).__name__} whose __str__ raised {type(broken).__name__}>"


def printable(error: BaseException) -> BaseException:
    """Return `error` if it fits into a log, or else a plain exception with its name, message and traceback."""
    with contextlib.suppress(BaseException):
        if sum(map(len, traceback.format_exception(error))) <= _PRINTED_MAX:
            str(error), repr(error), bool(error)  # a log handler may do each of these
            return error
    kind, message = type(error), message_of(error)
    if len(message) > _MESSAGE_MAX:
        message = message[:_MESSAGE_MAX] + "..."
    names = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
    plain: Exception = type(kind.__name__, (Exception,), names)(message)
    return plain.with_traceback(_TRACEBACK.__get__(error))


def exc_info(error: BaseException) -> tuple[type[BaseException], BaseException, types.TracebackType | None]:
    """Return the `exc_info` of a log record. `logging` ignores an exception that is false."""
    error = printable(error)
    return type(error), error, error.__traceback__


def traceback_text(error: BaseException) -> str:
    """Return the traceback as Python prints it. Never raises."""
    try:
        return "".join(traceback.format_exception(error))
    except BaseException:
        return "".join(traceback.format_exception(printable(error)))


def drop_own_frames(error: BaseException, *, even_all: bool = False) -> None:
    """Let a traceback begin at the user's code. One without such code stays whole, unless `even_all` is set."""
    first = _TRACEBACK.__get__(error)
    while first is not None and str(first.tb_frame.f_globals.get("__name__")).startswith(_OWN_MODULES):
        first = first.tb_next
    if first is not None or even_all:
        _TRACEBACK.__set__(error, first)


def log_failure(log: "logging.Logger", error: BaseException, message: str, *values: object, **extra: Any) -> None:
    """Log a handler's exception as its last report, and release its frames."""
    with contextlib.suppress(Exception):  # a log handler that fails prints the exception being handled
        log.error(message, *values, exc_info=exc_info(error), extra=extra, stacklevel=2)
    release_frames(error)


def release_frames(error: BaseException) -> None:
    """Drop the tracebacks of a reported exception and of its causes.

    A traceback holds the handler's locals, and a future or a frame that holds the exception closes a reference cycle.
    `traceback.clear_frames` is no alternative: it closes a suspended coroutine that the exception once passed.
    """
    linked: list[BaseException | None] = [error]
    for each in linked:
        if each is not None and isinstance(_TRACEBACK.__get__(each), types.TracebackType):
            _TRACEBACK.__set__(each, None)
            if len(linked) < _LINKED_MAX:
                linked += _CAUSE.__get__(each), _CONTEXT.__get__(each)
                linked += vars(BaseExceptionGroup)["exceptions"].__get__(each) if _is_group(each) else ()


def _is_group(error: BaseException) -> bool:
    return issubclass(type(error), BaseExceptionGroup)
