"""A policy's state for one service: the use of its limits, its circuit breaker, and call statistics.

Policies with an equal limit share its counter, whatever their other fields say. So do those with an equal breaker.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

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
    under_way: int  # calls and streams in flight
    calls: int
    refused: int  # calls that a limit or the breaker refused
    failed: int  # calls that finally failed, including refused calls
    retried: int  # retries
    out_of_budget: int  # retries that `retry_share_max` or a limit forbade
    hedged: int  # calls that were made at a second instance as well
    hedges_won: int  # hedged calls to which the second instance replied first
    limit: int = 0  # calls of priority 0 that may be in flight; 0 without a limit


@dataclass(slots=True)
class _Bulkhead:
    adaptive: AdaptiveLimit | None
    in_flight: int = 0


class PolicyState:
    """Applies one policy's limits, retry budget and circuit breaker to the calls to one service.

    A call is bracketed by `enter` and `leave`, and each of its attempts by `admit` and `report`.

    Args:
        known: The limits and breakers of all policies, by service and settings. This one's are added.

    Attributes:
        shared: This policy's entries of `known`.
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
        known: dict[object, Any] | None = None,
    ) -> None:
        self.service = service
        self.policy = policy
        self._budget = RetryBudget(policy.retry_share_max, now)
        self.latencies = LatencyHistogram()
        adaptive = AdaptiveLimit(policy.calls_min, policy.calls_max or CALLS_MAX) if policy.adaptive else None
        breaker = policy.breaker_share, policy.breaker_calls_min, policy.breaker_open_s
        rate = policy.rate_max, policy.rate_window_s, policy.rate_kind, policy.rate_scope
        own = {
            (service, "breaker", breaker): CircuitBreaker(*breaker, on_breaker),
            (service, "rate", rate): RateLimit(policy),
            (service, "calls", (policy.calls_max, policy.adaptive, policy.calls_min)): _Bulkhead(adaptive),
        }
        known = {} if known is None else known
        self.shared: dict[object, Any] = {key: known.setdefault(key, it) for key, it in own.items()}
        parts: tuple[CircuitBreaker, RateLimit, _Bulkhead] = tuple(self.shared.values())
        self._breaker, self.rate, self._bulkhead = parts
        self._adaptive = self._bulkhead.adaptive
        self._in_flight = 0
        self.n_calls = self.n_failed = self.n_retried = self.n_hedged = self.n_won = 0
        self._n_refused = self._n_out_of_budget = 0

    @property
    def is_idle(self) -> bool:
        return not self._in_flight

    def enter(self, members: int, now: float, priority: int = 0) -> None:
        """Admit a call under the concurrency and rate limits. Call `leave` when it has ended.

        Args:
            members: The number of nodes that share a cluster-wide rate limit.
            priority: The call's priority, by which an adaptive limit sheds.

        Raises:
            Overloaded: A limit of the policy is reached.
        """
        self.n_calls += 1
        if (refusal := self._take(members, now, priority)) is not None:
            self._n_refused += 1
            raise refusal

    def _take(self, members: int, now: float, priority: int) -> Overloaded | None:
        policy, in_flight = self.policy, self._bulkhead.in_flight
        if policy.calls_max and in_flight >= policy.calls_max:
            return Overloaded(
                f"{in_flight} calls to {self.service} are under way (calls_max)",
                hint="make fewer at once, or raise calls_max of its policy",
            )
        if self._adaptive is not None and in_flight >= (allowed := self._adaptive.allowed(priority)):
            return Overloaded(
                f"{in_flight} calls to {self.service} are under way; its adaptive limit for priority {priority} "
                f"is {allowed}",
                hint="try again later, pass a higher priority, or add instances; `fdn service policy` shows the limit",
            )
        if not self.rate.take(members, now):
            return self.above_rate(members)
        self._in_flight += 1
        self._bulkhead.in_flight += 1
        return None

    def above_rate(self, members: int) -> Overloaded:
        return Overloaded(
            f"more than {self.rate.share(members):g} calls to {self.service} in {self.policy.rate_window_s:g} s "
            "(rate_max)",
            hint="call more slowly, or raise rate_max of its policy",
        )

    def leave(self, *, was_attempted: bool = True) -> None:
        """Record that a call has ended. A call without an attempt does not count against the rate."""
        if not was_attempted:
            self.rate.refund()
        self._in_flight -= 1
        self._bulkhead.in_flight -= 1

    def take_retry(self, members: int, now: float, *, is_free: bool = False) -> bool:
        """Take one attempt from the rate, and from the retry budget unless it `is_free`. Return whether there was one.

        Above an adaptive limit, the budget has none.
        """
        # `allowed(0)` is the limit for calls of priority 0, the default.
        is_over_limit = self._adaptive is not None and self._bulkhead.in_flight > self._adaptive.allowed(0)
        allowed = (is_free or (not is_over_limit and self._budget.take(self.n_calls, now))) and self.rate.take(
            members, now
        )
        self._n_out_of_budget += not allowed
        return allowed

    def take_hedge(self, members: int, now: float) -> bool:
        """Admit a second attempt beside a call's first one, or return False. Call `leave` when it has ended."""
        if self._take(members, now, 0) is None:
            if self._budget.take(self.n_calls, now):
                return True
            self.leave(was_attempted=False)
        self._n_out_of_budget += 1
        return False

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

    def report(self, generation: int, took_s: float | None, failed: bool | None, now: float) -> None:
        """Record the outcome of an attempt. `failed` is None if it has no outcome, as when its caller gave up."""
        self._breaker.report(generation, failed, now)
        if failed is False and took_s is not None:
            self.latencies.observe(took_s, now)

    def adapt(self, took_s: float, limit_s: float, now: float, *, is_dropped: bool) -> None:
        """Feed an attempt to the adaptive limit. `is_dropped` means that it was refused or timed out."""
        if self._adaptive is None:
            return
        if is_dropped:
            self._adaptive.on_drop(took_s, self._bulkhead.in_flight, now)
        else:
            self._adaptive.on_reply(took_s, limit_s, self._bulkhead.in_flight, now)

    def hedge_after_s(self, now: float) -> float:
        """Return how long to wait for the first instance before hedging at a second; 0 for no hedging."""
        policy = self.policy
        if not policy.hedge_percentile:
            return policy.hedge_after_s
        self.latencies.expire(now)
        return max(policy.hedge_after_s, self.latencies.percentile(policy.hedge_percentile) or 0.0)

    def stats(self) -> SafeguardStats:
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
