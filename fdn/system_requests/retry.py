"""The shared retry loop. `Port.send_request` and `Port.poll` use it, and so does any attempt made of several requests.

Invariants:

- Only an `fdn.Error` is retried. A bug or a cancellation ends the loop at once.
- The caller gets the last attempt's error, because that error names the cause.
- Once an attempt may have run, the final error never claims that nothing was done.
- No attempt begins without time to finish, because its bare timeout would hide the cause.

This module is not public API.
"""

import abc
import math
from collections.abc import Awaitable, Callable
from typing import Final

from fdn.errors import BadRequest, Conflict, Error, NotFound, is_outage, may_have_run
from fdn.values.backoff import Backoff

__all__ = ("RetryClock", "any_error", "with_retries")

_BackoffSpec = Backoff | float | Callable[[Error], float]
_BACKOFF: Final = Backoff(0.1, 1.0)


class RetryClock(abc.ABC):
    """The time source and the sleep of a retry loop. Each `Port` is a clock."""

    @abc.abstractmethod
    def steady(self) -> float:
        """Return monotonic seconds."""

    @abc.abstractmethod
    async def sleep(self, seconds: float) -> None:
        """Sleep for `seconds`."""

    def is_closed(self) -> bool:
        """Return whether the user has closed the client. A further attempt would reconnect it."""
        return False


class _LoopClock(RetryClock):
    """The clock of the running event loop. It imports asyncio lazily, because a blocking client must not load it."""

    def steady(self) -> float:
        import asyncio

        return asyncio.get_running_loop().time()

    async def sleep(self, seconds: float) -> None:
        import asyncio

        await asyncio.sleep(seconds)


_LOOP: Final = _LoopClock()


def any_error(error: Error) -> bool:
    """Return True for every error. Pass it as `when` for background work, which has no caller to report to."""
    return True


async def with_retries[T](
    attempt: Callable[[], Awaitable[T]],
    backoff: _BackoffSpec = _BACKOFF,
    *,
    when: Callable[[Error], object] = is_outage,
    limit_s: float = math.inf,
    tries_max: float = math.inf,
    on_retry: Callable[[Error], object] | None = None,
    is_read: bool = False,
    clock: RetryClock = _LOOP,
) -> T:
    """Await `attempt()` until it succeeds, and return its result.

    Args:
        attempt: The operation. It must be safe to run twice.
        backoff: The delay between two attempts: a `Backoff`, fixed seconds, or a function from the error to seconds.
        when: Returns whether to retry after an error.
        limit_s: No attempt begins later than this. The limit does not interrupt an attempt.
        on_retry: Called with each error that will be retried, before the delay.
        is_read: Whether the attempt changes nothing, so that no error is marked with `may_have_run`.
        clock: A handle passes its port. The default is the running event loop.
    """
    ends_at = clock.steady() + limit_s
    may_have_had_effect = False
    failures = 0
    while True:
        try:
            return await attempt()
        except Error as error:
            failures += 1
            should_retry = when(error) and failures < tries_max
            if should_retry:
                delay_s = _delay_s(backoff, failures, error)
                # Leave the next attempt at least as much time as the delay before it.
                should_retry = clock.steady() + 2 * delay_s < ends_at
            if should_retry:
                if on_retry is not None:
                    on_retry(error)
                await clock.sleep(delay_s)
            if not should_retry or clock.is_closed():
                if may_have_had_effect and not is_read:
                    may_have_run(error)
                raise
            may_have_had_effect = may_have_had_effect or not _had_no_effect(error)


def _delay_s(backoff: _BackoffSpec, failures: int, error: Error) -> float:
    if isinstance(backoff, Backoff):
        return backoff.delay_s(failures)
    return backoff(error) if callable(backoff) else backoff


def _had_no_effect(error: Error) -> bool:
    """Return whether `error` proves that its attempt had no effect."""
    if "maybe_carried_out" in error.facts:
        return not error.facts["maybe_carried_out"]
    return error.retryable or isinstance(error, BadRequest | Conflict | NotFound)
