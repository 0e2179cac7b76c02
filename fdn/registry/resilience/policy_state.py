"""A policy's state for one service: the use of its limits, its circuit breaker, and call statistics."""

from collections.abc import Callable
from dataclasses import dataclass

from fdn.calls.retry_budget import RetryBudget
from fdn.errors import Overloaded, Unreachable
from fdn.registry.resilience.adaptive_limit import CALLS_MAX, AdaptiveLimit
from fdn.registry.resilience.circuit_breaker import BreakerState, CircuitBreaker
from fdn.registry.resilience.latencies import LatencyHistogram
from fdn.registry.resilience.rate_limiters import RateLimit
from fdn.settings.policy import Policy

__all__ = ("PolicyState", "SafeguardStats")


@dataclass(frozen=True, slots=True)
class SafeguardStats:
    """Counters since the start."""

    breaker: str  # closed, open, or trial (one call at a time)
    under_way: int  # calls in flight
    calls: int
    refused: int  # calls that a limit or the breaker refused
    failed: int  # calls that finally failed, including refused calls
    retried: int  # retries
    out_of_budget: int  # retries that `retry_share_max` or an adaptive limit forbade
    hedged: int  # calls that were made at a second instance as well
    hedges_won: int  # hedged calls to which the second instance replied first
    limit: int = 0  # calls of priority 0 that may be in flight; 0 without a limit


class PolicyState:
    """Applies one policy's limits, retry budget and circuit breaker to the calls to one service.

    A call is bracketed by `enter` and `leave`, and each of its attempts by `admit` and `report`.

    Args:
        service: The service's name.
        now: The time of creation.
        on_breaker: Called at each change of the breaker's state.

    Attributes:
        latencies: The latencies of the attempts that did not fail.
        n_calls, n_failed, n_retried, n_hedged, n_won: See `SafeguardStats`.
    """

    def __init__(
        self,
        service: str,
        policy: Policy,
        now: float = 0.0,
        # Gets the new state, the number of failed attempts, and the number of all attempts that the breaker counted.
        on_breaker: Callable[[BreakerState, int, int], None] = lambda *_: None,
    ) -> None:
        self.service = service
        self.policy = policy
        self._budget = RetryBudget(policy.retry_share_max, now)
        self.latencies = LatencyHistogram()
        self._breaker = CircuitBreaker(
            policy.breaker_share, policy.breaker_calls_min, policy.breaker_open_s, on_breaker
        )
        self._rate = RateLimit(policy)
        self._adaptive = AdaptiveLimit(policy.calls_min, policy.calls_max or CALLS_MAX) if policy.adaptive else None
        self._in_flight = 0
        self.n_calls = self.n_failed = self.n_retried = self.n_hedged = self.n_won = 0
        self._n_refused = self._n_out_of_budget = 0

    @property
    def is_idle(self) -> bool:
        """Whether no call is in flight."""
        return not self._in_flight

    def enter(self, members: int, now: float, priority: int = 0) -> None:
        """Admit a call under the concurrency and rate limits. Call `leave` when it has ended.

        Args:
            members: The number of nodes that share a cluster-wide rate limit.
            priority: The call's priority, by which an adaptive limit sheds.

        Raises:
            Overloaded: A limit of the policy is reached.
        """
        policy = self.policy
        self.n_calls += 1
        if policy.calls_max and self._in_flight >= policy.calls_max:
            self._n_refused += 1
            raise Overloaded(
                f"{self._in_flight} calls to {self.service} are under way (calls_max)",
                hint="make fewer at once, or raise calls_max of its policy",
            )
        if self._adaptive is not None and self._in_flight >= (allowed := self._adaptive.allowed(priority)):
            self._n_refused += 1
            raise Overloaded(
                f"{self._in_flight} calls to {self.service} are under way; its adaptive limit for priority {priority} "
                f"is {allowed}",
                hint="try again later, pass a higher priority, or add instances; `fdn service policy` shows the limit",
            )
        if policy.rate_max:
            most = self._rate_share(members)
            # `update` counts the call against the rate, and returns whether the call is allowed.
            if not self._rate.update(most, now):
                self._n_refused += 1
                raise Overloaded(
                    f"more than {most:g} calls to {self.service} in {policy.rate_window_s:g} s (rate_max)",
                    hint="call more slowly, or raise rate_max of its policy",
                )
        self._in_flight += 1

    def observe_exempt(self, members: int, now: float) -> bool:
        """Record a request that `rate_max` does not count, and return whether the traffic stays within the rate."""
        return not self.policy.rate_max or self._rate.observe(self._rate_share(members), now)

    def _rate_share(self, members: int) -> float:
        return self.policy.rate_max / (members if self.policy.rate_scope == "cluster" else 1)

    def leave(self, *, was_attempted: bool = True) -> None:
        """Record that a call has ended. A call without an attempt does not count against the rate."""
        if not was_attempted:
            self._rate.refund()
        self._in_flight -= 1

    def take_retry(self, now: float) -> bool:
        """Take one attempt from the retry budget, and return whether there was one.

        Above an adaptive limit there is none.
        """
        # `allowed(0)` is the limit for calls of priority 0, the default.
        is_over_limit = self._adaptive is not None and self._in_flight > self._adaptive.allowed(0)
        allowed = not is_over_limit and self._budget.take(self.n_calls, now)
        self._n_out_of_budget += not allowed
        return allowed

    def admit(self, now: float) -> int:
        """Admit an attempt through the breaker, and return the breaker's generation to pass to `report`.

        Raises:
            Unreachable: The breaker is open.
        """
        generation = self._breaker.admit(now)
        if generation is None:
            self._n_refused += 1
            raise Unreachable(
                f"the circuit breaker of {self.service} is open: too many calls have failed",
                hint=f"it is tried again within {self._breaker.until_trial_s(now):.1f} s; "
                "`fdn service policy` shows more",
                breaker=self._breaker.state.value,
            )
        return generation

    def report(self, generation: int, took_s: float, failed: bool | None, now: float) -> None:
        """Record the outcome of an attempt. `failed` is None if it has no outcome, as when its caller gave up."""
        self._breaker.report(generation, failed, now)
        if failed is False:
            self.latencies.observe(took_s, now)

    def adapt(self, took_s: float, limit_s: float, now: float, *, is_dropped: bool) -> None:
        """Feed an attempt to the adaptive limit. `is_dropped` means that it was refused or timed out."""
        if self._adaptive is None:
            return
        if is_dropped:
            self._adaptive.on_drop(took_s, self._in_flight, now)
        else:
            self._adaptive.on_reply(took_s, limit_s, self._in_flight, now)

    def hedge_after_s(self, now: float) -> float:
        """Return how long to wait for the first instance before hedging at a second; 0 for no hedging."""
        policy = self.policy
        if not policy.hedge_percentile:
            return policy.hedge_after_s
        self.latencies.expire(now)
        return max(policy.hedge_after_s, self.latencies.percentile(policy.hedge_percentile) or 0.0)

    def stats(self) -> SafeguardStats:
        """Return the policy's counters for this service."""
        return SafeguardStats(
            breaker=self._breaker.state.value,
            under_way=self._in_flight,
            calls=self.n_calls,
            refused=self._n_refused,
            failed=self.n_failed,
            retried=self.n_retried,
            out_of_budget=self._n_out_of_budget,
            hedged=self.n_hedged,
            hedges_won=self.n_won,
            limit=self.policy.calls_max if self._adaptive is None else self._adaptive.allowed(0),
        )
