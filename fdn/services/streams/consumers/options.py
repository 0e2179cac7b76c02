"""The checked arguments of a durable subscription."""

import time
from typing import Any, Final, NamedTuple

from fdn.errors import BadRequest, ConfigError
from fdn.messages.retries_argument import retries_of, valid_retries
from fdn.messages.subject_matching import valid_queue, valid_subscription
from fdn.services.streams.consumers.moments import Moment, read_moment
from fdn.services.streams.consumers.requests import PULL_EVENTS_MAX
from fdn.values.durations import Duration, to_seconds

__all__ = ("DurableOptions", "durable_options")

_PREFETCH_MAX: Final = 1024
_BACKOFF_S: Final = 0.5


class DurableOptions(NamedTuple):
    """The validated options of a durable subscription, as `durable_options` returns them."""

    pattern: str
    group: str
    concurrency: int
    ordered_by: str
    retries: int
    backoff_s: float
    since: Moment | None
    prefetch_max: int


def durable_options(
    pattern: str,
    handler: object,
    *,
    durable: Any,
    queue: str = "",
    policy: str = "wait",
    queue_max: int | None = None,
    concurrency: int = 1,
    ordered_by: object = None,
    retries: int | None = None,
    backoff: Duration | None = None,
    since: Moment | None = None,
) -> DurableOptions:
    """Check the arguments of `fdn.Node.subscribe`.

    Raises:
        ConfigError: An argument is invalid, or does not apply to a durable subscription.
    """
    backoff_s = _BACKOFF_S if backoff is None else to_seconds("backoff", backoff, error=ConfigError)
    prefetch_max = _PREFETCH_MAX if queue_max is None else queue_max
    for is_valid, given, hint in (
        (durable, "since= or backoff= without durable=", 'name a durable group, such as durable="billing"'),
        (_is_name(durable), f"durable={durable!r}", "name the group with 1 to 100 of A-Z a-z 0-9 . _ -"),
        (
            not queue or queue == durable,
            f"queue={queue!r} with durable=",
            "omit queue: a durable group shares its events",
        ),
        (policy == "wait", f"policy={policy!r} with durable=", "omit policy: a durable subscription drops nothing"),
        (type(prefetch_max) is int and prefetch_max > 0, f"queue_max={queue_max!r}", "expected at least 1"),
        (type(concurrency) is int and concurrency > 0, f"concurrency={concurrency!r}", "expected at least 1"),
        (handler is not None or concurrency == 1, f"concurrency={concurrency!r} without a handler", "pass a handler"),
        (handler is None or callable(handler), f"handler={handler!r}", "pass a function"),
        (backoff_s >= 0, f"backoff={backoff!r}", "expected a duration, 0 or more"),
        (
            isinstance(ordered_by, str | None),
            f"ordered_by={ordered_by!r} with durable=",
            "name a payload field, or publish with key=: the stream's leader cannot run a function",
        ),
    ):
        if not is_valid:
            raise ConfigError(given, hint=hint)
    try:
        read_moment("since", since or 0, time.time())
    except BadRequest as error:
        raise ConfigError(error.message, hint=error.hint) from None
    retries = min(retries_of(valid_retries(retries), True), 2**62)
    field, prefetch_max = str(ordered_by or ""), min(prefetch_max, PULL_EVENTS_MAX)
    return DurableOptions(
        valid_subscription(pattern), durable, concurrency, field, retries, backoff_s, since, prefetch_max
    )


def _is_name(group: Any) -> bool:
    try:
        return isinstance(group, str) and bool(valid_queue(group))
    except ConfigError:
        return False
