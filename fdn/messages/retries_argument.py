"""The `retries=` argument of handlers: its validation, and the backoff between attempts. Clients import it too."""

from typing import Any, Final

from fdn.errors import ConfigError
from fdn.values.backoff import Backoff

__all__ = (
    "DEFAULT_TRIES",
    "DRAINED_PAUSE_S_MAX",
    "RequestedPause",
    "overdue_thread",
    "retries_of",
    "retry_pause_s",
    "valid_retries",
)

_BACKOFF: Final = Backoff(0.1, 5.0)
DRAINED_PAUSE_S_MAX: Final = _BACKOFF.max_s  # a drain waits for no longer pause
_ACKNOWLEDGED_RETRIES: Final = 5
_REQUESTED_S_MAX: Final = 3600.0  # a pausing message holds up its key, and the pause may come from a foreign server


class _DefaultTries(int):
    """Distinguishes the default from an explicit `tries=5`. Only items that fail under the default are retried."""


DEFAULT_TRIES: Final[int] = _DefaultTries(5)  # of a job queue's item


class RequestedPause(Exception):
    """The base of `fdn.RetryAfter`: an error that sets the seconds before its retry."""

    pause_s: float


def valid_retries(retries: int | None) -> int | None:
    """Return `retries` if it is valid. None leaves the number to `retries_of`.

    Raises:
        ConfigError: `retries` is negative, or is no integer.
    """
    if retries is not None and (type(retries) is not int or retries < 0):
        raise ConfigError(f"retries={retries!r}", hint="expected a whole number, 0 or more")
    return retries


def retries_of(retries: int | None, is_acknowledged: bool) -> int:
    """Return the retries of one message. The default depends on whether the message is at-least-once."""
    return _ACKNOWLEDGED_RETRIES * is_acknowledged if retries is None else retries


def retry_pause_s(error: BaseException, failures: int) -> float:
    """Return the seconds to wait after `failures` failed runs, of which the last has raised `error`."""
    return min(error.pause_s, _REQUESTED_S_MAX) if isinstance(error, RequestedPause) else _BACKOFF.delay_s(failures)


def overdue_thread(error: BaseException) -> Any:
    """Return the future that resolves at the end of a thread that has outlived the run that `error` ended, or None.

    Neither a retry nor a later event of the run's key may begin before. An interceptor may have wrapped the error.
    """
    return vars(error).get("_thread_end") or getattr(error.__context__, "__dict__", {}).get("_thread_end")
