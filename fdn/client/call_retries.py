"""Decides whether a client repeats a failed call, and after which backoff."""

from collections.abc import Callable, Mapping
from typing import Any, Final

from fdn.client.codec import Meta
from fdn.errors import Error, may_have_run
from fdn.values.arrays import plain_integer
from fdn.values.backoff import Backoff

__all__ = ("RETRY_BACKOFF_S", "CallRetries", "retries_in")

RETRY_BACKOFF_S: Final = 0.02  # the backoff before the second retry, as in `fdn.Retry`; the first retry is immediate
_RETRY_BACKOFF_S_MAX: Final = 1.0
_MOVE_BACKOFF_S: Final = 0.2  # the wait after a refusal by a stopping node


def retries_in(retry: Any) -> int:
    """Return the retries that a `retry=` allows: a number, an `fdn.Retry` or None."""
    retries: int = retry if type(retry) is int else plain_integer(getattr(retry, "retries", retry) or 0)
    return max(retries, 0)


class CallRetries:
    """The retry budget and backoff of one call. `retry` is a number of retries or an `fdn.Retry`."""

    def __init__(self, retry: Any, rand: Callable[[], float]) -> None:
        # The whole budget of retries. It never decreases: `_made` counts the retries that are used.
        self._left = retries_in(retry)
        self._retry = retry
        self._rand = rand
        self._made = 0
        self.may_have_run = False  # whether a failed attempt may have run

    def with_retries_left(self, meta: Mapping[int, Any] | None) -> Mapping[int, Any] | None:
        """Return `meta` with the number of retries left, which replace those of a policy at the node."""
        return {**(meta or {}), Meta.RETRIES: self._left - self._made} if self._retry is not None else meta

    def backoff_after(self, error: Error) -> float | None:
        """Return the backoff before the next attempt in seconds, or None to give up.

        Mark `error` if an earlier attempt may have run.
        """
        # a refusal by a stopping node does not count as an attempt
        awaits_move = error.retryable and error.facts.get("stopping")
        if self.may_have_run:
            may_have_run(error)
        # A retryable error proves that the attempt has not run.
        self.may_have_run = not error.retryable
        if awaits_move:
            return _MOVE_BACKOFF_S
        if self._made >= self._left or not error.transient:
            return None
        self._made += 1
        if self._made == 1:
            return 0.0
        first_s = getattr(self._retry, "pause_s", RETRY_BACKOFF_S)
        max_s = getattr(self._retry, "pause_max_s", _RETRY_BACKOFF_S_MAX)
        return Backoff(first_s, max_s, jitter=1.0).delay_s(self._made - 1, self._rand())
