"""The options that `call`, `cast` and `publish` share: timeout, result type, key, priority and `when_full`."""

from typing import Any, Literal, TypeVar

from fdn.errors import BadRequest
from fdn.runtime.data.send_options import Key, SendOptions
from fdn.values.durations import NO_LIMIT_S, Duration, positive_seconds

# The type that `returns=` or `payload=` names. It defaults to `Any`, so one signature needs no overloads.
T = TypeVar("T", default=Any)

__all__ = ("T", "WhenFull", "check_timeout", "send_options")

WhenFull = Literal["wait", "refuse"]


def send_options(
    key: Key | None,
    priority: int | None,
    latest: str | None,
    when_full: WhenFull | None,
    default_when_full: str,
    match: str | None = None,
    copy: bool = True,
) -> SendOptions:
    """Build the `SendOptions` of one message. `default_when_full` applies when `when_full` is None.

    Raises:
        BadRequest: An option is invalid.
    """
    if when_full not in (None, "wait", "refuse"):
        raise BadRequest(f"when_full={when_full!r}", hint="expected 'wait' or 'refuse'")
    return SendOptions(
        key, priority or 0, latest or "", (when_full or default_when_full) == "refuse", match or "", lends=not copy
    )


def check_timeout(timeout: Duration | None) -> float | None:
    """Convert a `timeout` argument to seconds. None stays None.

    Raises:
        BadRequest: The argument is not a duration above 0.
    """
    if (type(timeout) is float or type(timeout) is int) and 0 < timeout <= NO_LIMIT_S:
        return timeout
    return None if timeout is None else positive_seconds("timeout", timeout)
