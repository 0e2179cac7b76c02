"""The state of rate limits, concurrency limits and circuit breakers, which several policies can share.

A caller may build a policy for each call, for example with the remaining time as `try_timeout_s`. A limit therefore
belongs to its service and to its own fields, and not to the whole policy.
"""

import copy
from collections.abc import Callable
from operator import attrgetter
from typing import Any, Final, TypeVar

from fdn.registry.resilience.adaptive_limit import CALLS_MAX, AdaptiveLimit
from fdn.registry.resilience.circuit_breaker import BreakerState, CircuitBreaker
from fdn.registry.resilience.rate_limiters import RateLimiter, SlidingWindow, TokenBucket
from fdn.settings.policy import Policy

__all__ = ("Bulkhead", "RateLimit", "SharedLimits")

T = TypeVar("T")

_LIMITS_MAX: Final = 4096
_RATE_FIELDS: Final = attrgetter("rate_max", "rate_window_s", "rate_kind", "rate_scope")
_BULKHEAD_FIELDS: Final = attrgetter("calls_max", "adaptive", "calls_min")
_BREAKER_FIELDS: Final = attrgetter("breaker_share", "breaker_calls_min", "breaker_open_s")


class RateLimit:
    """A rate limiter that also notices when requests outside its count exceed the rate."""

    def __init__(self, policy: Policy) -> None:
        kind = TokenBucket if policy.rate_kind == "bucket" else SlidingWindow
        self._calls: RateLimiter = kind(policy.rate_window_s)
        self._requests: RateLimiter | None = None  # counts all requests, from the first exempt one on

    def update(self, most: float, now: float) -> bool:
        """Return whether one more call may begin, and count it if so. `most` is the current limit per window."""
        is_allowed = self._calls.update(most, now)
        if is_allowed and self._requests is not None:
            self._requests.update(most, now)
        return is_allowed

    def refund(self) -> None:
        """Take back the call that `update` has just counted."""
        self._calls.refund()
        if self._requests is not None:
            self._requests.refund()

    def observe(self, most: float, now: float) -> bool:
        """Record a request that the limit exempts, and return whether all requests together stay within the rate."""
        if self._requests is None:
            self._requests = copy.copy(self._calls)
        return self._requests.update(most, now)


class Bulkhead:
    """The calls in flight under one concurrency limit, and the adaptive limit if the policy has one."""

    def __init__(self, policy: Policy) -> None:
        self.in_flight = 0
        self.adaptive = AdaptiveLimit(policy.calls_min, policy.calls_max or CALLS_MAX) if policy.adaptive else None


class SharedLimits:
    """Gives one state to all policies that set a limit of a service to the same values.

    Each method takes the call's policy and the target's configured policy. Different configured policies, such as
    those of two methods, keep separate states.
    """

    def __init__(self) -> None:
        self._states: dict[tuple[object, ...], Any] = {}  # the least recently requested state is first

    def rate(self, service: str, policy: Policy, configured: Policy | None) -> RateLimit:
        """Return the rate limit of a policy."""
        return self._state(service, _RATE_FIELDS, policy, configured, lambda: RateLimit(policy))

    def bulkhead(self, service: str, policy: Policy, configured: Policy | None) -> Bulkhead:
        """Return the concurrency limit of a policy."""
        return self._state(service, _BULKHEAD_FIELDS, policy, configured, lambda: Bulkhead(policy))

    def breaker(
        self,
        service: str,
        policy: Policy,
        configured: Policy | None,
        on_change: Callable[[BreakerState, int, int], None],
    ) -> CircuitBreaker:
        """Return the circuit breaker of a policy. Only a new breaker takes `on_change`."""
        return self._state(
            service, _BREAKER_FIELDS, policy, configured, lambda: CircuitBreaker(*_BREAKER_FIELDS(policy), on_change)
        )

    def _state(
        self,
        service: str,
        fields: Callable[[Policy], object],
        policy: Policy,
        configured: Policy | None,
        create: Callable[[], T],
    ) -> T:
        values = fields(policy)
        owner = configured if configured is not None and fields(configured) == values else None
        key = (service, fields, values, owner)
        state: T = self._states.pop(key, None) or create()
        self._states[key] = state
        if len(self._states) > _LIMITS_MAX:
            del self._states[next(iter(self._states))]
        return state
