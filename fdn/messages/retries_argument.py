"""The `retries=` argument of handlers: its validation, and the backoff between attempts. Clients import it too."""

from collections.abc import Iterator
from typing import Final

from fdn.errors import ConfigError
from fdn.values.backoff import Backoff

__all__ = ("retries_of", "retry_delays", "retry_pause_s", "subscription_retries", "valid_retries")

_BACKOFF: Final = Backoff(0.1, 5.0)
_ACKNOWLEDGED_RETRIES: Final = 5


def valid_retries(retries: int, handler: object) -> int:
    """Return `retries` if `handler` can use it.

    Raises:
        ConfigError: `retries` is negative, is no integer, or is given without a handler.
    """
    if type(retries) is not int or retries < 0:
        raise ConfigError(f"retries={retries!r}", hint="expected a whole number, 0 or more")
    if retries and handler is None:
        raise ConfigError(f"retries={retries} without a handler", hint="pass a handler, or retry inside the loop")
    return retries


def subscription_retries(retries: int | None, handler: object, durable: str = "") -> int:
    """Return a subscription's checked `retries`, or its default. A durable group also retries without a handler."""
    if retries is None:
        return _ACKNOWLEDGED_RETRIES if durable else 0
    return valid_retries(retries, durable or handler)


def retries_of(retries: int | None, is_acknowledged: bool) -> int:
    """Return the retries of one message. The default depends on whether the message is at-least-once."""
    return _ACKNOWLEDGED_RETRIES * is_acknowledged if retries is None else retries


def retry_pause_s(error: BaseException, failures: int) -> float:
    """Return the seconds to wait after `failures` failed runs, of which the last has raised `error`."""
    return _BACKOFF.delay_s(failures)


def retry_delays(retries: int) -> Iterator[float]:
    """Return the seconds to wait before each retry: 0.1, doubling up to 5."""
    return map(_BACKOFF.delay_s, range(1, retries + 1))
