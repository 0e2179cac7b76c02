"""The state of rate limits, concurrency limits and circuit breakers, which several policies can share.

A caller may build a policy for each call, for example with the remaining time as `try_timeout_s`. A limit therefore
belongs to its service and to its own fields, and not to the whole policy.
"""

from collections.abc import Callable
from operator import attrgetter
from typing import Any, Final, TypeVar

from fdn.registry.resilience.adaptive_limit import CALLS_MAX, AdaptiveLimit
from fdn.registry.resilience.circuit_breaker import BreakerState, CircuitBreaker
from fdn.registry.resilience.rate_limiters import RateLimiter, SlidingWindow, TokenBucket
from fdn.settings.policy import Policy

__all__ = ("Bulkhead", "SharedLimits")

T = TypeVar("T")

_LIMITS_MAX: Final = 4096
_RATE_FIELDS: Final = attrgetter("rate_max", "rate_window_s", "rate_kind", "rate_scope")
_BULKHEAD_FIELDS: Final = attrgetter("calls_max", "adaptive", "calls_min")
_BREAKER_FIELDS: Final = attrgetter("breaker_share", "breaker_calls_min", "breaker_open_s")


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

    def rate(self, service: str, policy: Policy, configured: Policy | None) -> RateLimiter:
        """Return the rate limiter of a policy."""
        kind = TokenBucket if policy.rate_kind == "bucket" else SlidingWindow
        return self._state(service, _RATE_FIELDS, policy, configured, lambda: kind(policy.rate_window_s))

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
