"""The retry rules of calls: when a failed call may be retried on another node, within the same deadline."""

import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fdn.calls.retry_budget import RETRY_SHARE_MAX, RetryBudget
from fdn.errors import ConfigError, Error, Overloaded
from fdn.values.backoff import Backoff
from fdn.values.durations import Duration, to_seconds

__all__ = ("Retry", "RetryDecider", "was_not_begun")


@dataclass(frozen=True, slots=True)
class Retry:
    """Retry settings for a call that fails with a transient error: `fdn.Retry(retries=3)`.

    A lost node may already have run the call, so retry only idempotent calls. The deadline covers all attempts.

    Attributes:
        retries: The number of retries after the first attempt.
        pause_s: The pause before the second retry. It doubles for each later retry, with full jitter. The first retry
            is immediate, and prefers another node.
        pause_max_s: The longest pause between retries.
    """

    retries: int
    pause_s: float = 0.02
    pause_max_s: float = 1.0

    if TYPE_CHECKING:

        def __init__(self, retries: int, pause_s: Duration = ..., pause_max_s: Duration = ...) -> None: ...

    def __post_init__(self) -> None:
        if (
            type(self.pause_s) is not float
            or type(self.pause_max_s) is not float
            or not self.pause_s <= self.pause_max_s
        ):
            for name in ("pause_s", "pause_max_s"):
                object.__setattr__(self, name, to_seconds(name, getattr(self, name), error=ConfigError, required=True))
        if self.retries < 0 or self.pause_s < 0 or self.pause_max_s < self.pause_s:
            raise ConfigError(
                f"{self} is not possible",
                hint="expected retries >= 0 and 0 <= pause_s <= pause_max_s",
            )

    def pause_before(self, attempt: int, error: Error, rng: random.Random) -> float | None:
        """Return the seconds to wait before retry number `attempt` (from 1), or None to give up."""
        return None if attempt > self.retries or not error.transient else self.pause(attempt, rng)

    def pause(self, attempt: int, rng: random.Random) -> float:
        """Return the seconds to wait before retry number `attempt` (from 1)."""
        if attempt == 1:
            return 0.0
        return Backoff(self.pause_s, self.pause_max_s, jitter=1.0).delay_s(attempt - 1, rng.random())


class RetryDecider:
    """Decides on the retries of all calls of one node, which share a retry budget.

    Args:
        default: The default for calls without a `Retry`. These may not be idempotent, so they are retried only if they
            certainly did not run.
    """

    def __init__(self, default: Retry, now: float) -> None:
        self._default = default
        self._budget = RetryBudget(RETRY_SHARE_MAX, now)

    def backoff_before(
        self, tried: Sequence[str], error: Error, retry: Retry | None, calls: int, now: float, rng: random.Random
    ) -> float | None:
        """Return the backoff in seconds before the next attempt, or None to give up. A retry uses up budget.

        Args:
            tried: The node of each earlier attempt, in order.
            retry: The `Retry` that the caller has passed, or None.
            calls: The total number of calls that this node has made.
        """
        if retry is None and not was_not_begun(error, tried[-1]):
            return None
        backoff_s = (retry or self._default).pause_before(len(tried), error, rng)
        return backoff_s if backoff_s is not None and self._budget.take(calls, now) else None


def was_not_begun(error: Error, callee: str) -> bool:
    """Return whether the callee has certainly not run a failed call.

    An error from a node further downstream never qualifies, because the callee may have done half of its work. A
    handler that raises `Overloaded` itself declares that it has done nothing.

    Args:
        callee: The callee's node id. If it is empty, the node of the error counts as the callee.
    """
    if not error.retryable or error.facts.get("maybe_carried_out"):
        return False
    if not error.node:
        return True  # nothing was sent
    return error.node == (callee or error.node) and bool(isinstance(error, Overloaded) or error.facts.get("not_begun"))
