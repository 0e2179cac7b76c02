"""A caller's policy for a service: load balancing, retries, hedging, limits and the circuit breaker.

A `Policy` applies to a service (`[services.NAME]` in the settings) or to single calls. Its mechanisms act in a fixed
order:

1. Once for each call: the limits `rate_max` and `calls_max`. A retry or a hedge counts against them too.
2. For each attempt: the circuit breaker, the choice of an instance, and the attempt's timeout.
3. After a failed attempt: the decision whether to retry.

The call's single deadline covers all of these steps.
"""

import dataclasses
from dataclasses import dataclass
from typing import Any, ClassVar, Self

from fdn.errors import ConfigError
from fdn.settings.fields import Seconds, check_field, duration, one_of, read_field, within

__all__ = ("BALANCES", "Policy", "with_balance")

BALANCES = ("round-robin", "random", "least-loaded", "p2c", "peak-ewma", "hash")


class _Stated:
    """Remembers the names of its constructor's arguments, which tells a stated default from an omitted field."""

    __slots__ = ("_stated",)
    _stated: tuple[str, ...]

    def __new__(cls, **fields: Any) -> Self:
        self = super().__new__(cls)
        object.__setattr__(self, "_stated", tuple(fields))
        return self

    def __getnewargs_ex__(self) -> tuple[tuple[()], dict[str, Any]]:
        return (), self.stated()

    def stated(self) -> dict[str, Any]:
        """Return the fields that the constructor was given."""
        return {name: getattr(self, name) for name in self._stated}


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy(_Stated):
    """`services.NAME`: the policy for calls to one service. `[services."*"]` covers all other services.

    It applies to the calls of the node and of its clients. As `policy=` of a call, it overrides only the fields that it
    states. An empty `Policy()` lifts the whole configured policy.

    Raises:
        ConfigError: A value is invalid.
    """

    KEY: ClassVar[str] = "services.NAME"

    # The load balancing algorithm. "round-robin" rotates, and "random" picks at random. "least-loaded" picks the
    # instance with the fewest calls in flight from this node. "p2c" picks the less loaded of two random instances;
    # "peak-ewma" picks the one with the lower expected latency. "hash" keeps each `key` on one instance until that
    # instance is 25% above its share. All respect weights.
    balance: str = one_of(*BALANCES)

    # A locality tag, such as "zone". Calls prefer nodes that share this node's value of the tag. "zone=eu" names the
    # value instead. Other instances get calls only while no preferred instance is healthy. Empty treats all instances
    # alike, and so does a tag without a value that this node lacks.
    prefer: str = ""

    # Seconds over which a new instance ramps up from 10% to 100% of its share. Raise it for services that warm up
    # slowly.
    slow_start_s: Seconds = duration(0.0, 0.0, 3600.0)

    # Outlier ejection: consecutive failures after which an instance is ejected, if another instance answers; 0 disables
    # ejection. The `eject_*` settings apply to all calls to the service, and override the policy of a single call.
    eject_after: int = within(5, 0, 1_000_000)

    # Seconds that an instance stays ejected. Each repeated ejection adds this duration, up to ten times the value.
    eject_s: Seconds = duration(5.0, 0.001, 86400.0)

    # Largest share of the instances that may be ejected at once. Further failing instances stay in use.
    eject_share_max: float = within(0.5, 0.0, 1.0)

    # Number of retries, each on another instance if possible. A call that certainly did not run can always be retried.
    # A call that may have run is retried only if its method is `@fdn.idempotent`.
    retries: int = within(0, 0, 16)

    # Backoff in seconds before the second retry; the first retry is immediate. The backoff doubles up to 1 s, and
    # jitter shortens it.
    retry_pause_s: Seconds = duration(0.02, 0.0, 60.0)

    # Retry budget, as a share of the calls in the last 10 s, plus one retry per second. It bounds the extra load on a
    # failing service.
    retry_share_max: float = within(0.2, 0.0, 10.0)

    # Timeout of one attempt, in seconds; 0 allows all time until the deadline. A value below the method's duration
    # makes every call fail.
    try_timeout_s: Seconds = duration(0.0, 0.0, 86400.0)

    # Hedging: seconds without an answer after which an idempotent call also goes to a second instance. The first answer
    # wins, and the slower call is cancelled. 0 disables this trigger.
    hedge_after_s: Seconds = duration(0.0, 0.0, 3600.0)

    # Hedge a call once it exceeds this percentile of recent latency, but not before `hedge_after_s`. 95 shortens the
    # tail for 5% more calls. 0 disables this trigger.
    hedge_percentile: float = within(0.0, 0.0, 99.9)

    # Bulkhead: calls and streams that this node and its clients may have open to the service. Further ones raise
    # Overloaded. With 0, only `calls.in_flight_max` applies. Lower keeps one slow service from exhausting the caller.
    calls_max: int = within(0, 0, 10_000_000)

    # Whether the limit on calls in flight adapts between `calls_min` and `calls_max` (1000 if that is 0). It falls when
    # attempts time out, come late or are refused, and rises again with prompt answers. Calls with a low `priority` get
    # Overloaded first.
    adaptive: bool = False

    # Lowest value of an adaptive limit. Higher keeps more calls going to a struggling service.
    calls_min: int = within(4, 1, 10_000_000)

    # Rate limit: tries, streams and casts from this node and its clients to the service per `rate_window_s`. Further
    # calls raise Overloaded, and further casts wait. 0 means no limit.
    rate_max: int = within(0, 0, 1_000_000_000)

    # Length of the window for `rate_max`, in seconds.
    rate_window_s: Seconds = duration(1.0, 0.001, 86400.0)

    # The rate limiting algorithm. "bucket" is a token bucket that allows bursts of `rate_max` calls. "window" is a
    # sliding window that estimates the previous window from its average.
    rate_kind: str = one_of("bucket", "window")

    # Whether `rate_max` applies to this node or to the cluster. With "cluster", each live member gets an equal share,
    # and unused shares are lost.
    rate_scope: str = one_of("node", "cluster")

    # Share of failed attempts within 10 s that opens the circuit breaker. While it is open, calls raise Unreachable
    # immediately. 0 disables the breaker.
    breaker_share: float = within(0.0, 0.0, 1.0)

    # Fewest attempts within 10 s that can open the circuit breaker.
    breaker_calls_min: int = within(20, 1, 1_000_000)

    # Seconds until an open circuit breaker becomes half-open and allows single trial calls.
    breaker_open_s: Seconds = duration(2.0, 0.001, 86400.0)

    def __post_init__(self) -> None:
        for field in dataclasses.fields(self):
            value = getattr(self, field.name)
            try:
                object.__setattr__(self, field.name, value := read_field(field, value))
                check_field(field.name, field, value)
            except ValueError as error:
                raise ConfigError(f"Policy({field.name}={value!r}): {error}", key=field.name) from None

    def __str__(self) -> str:
        changed = (
            f"{field.name}={getattr(self, field.name)}"
            for field in dataclasses.fields(self)
            if getattr(self, field.name) != field.default
        )
        return " ".join(changed) or "defaults"

    def over(self, configured: "Policy | None") -> "Policy":
        """Return the policy in effect for a call that passes this one."""
        return dataclasses.replace(configured, **self.stated()) if configured and self._stated else self

    @property
    def guards(self) -> bool:
        """Whether the policy needs more than load balancing for each call."""
        return bool(
            self.retries
            or self.try_timeout_s
            or self.hedge_after_s
            or self.hedge_percentile
            or self.calls_max
            or self.adaptive
            or self.rate_max
            or self.breaker_share
        )


def with_balance(policy: Policy | None, balance: str | None) -> Policy | None:
    """Return the policy of a proxy, which has an argument of its own for `balance`."""
    if balance is None:
        return policy
    # an empty policy lifts the configured one, so all its defaults count as stated
    fields = {} if policy is None else policy.stated() or dataclasses.asdict(policy)
    fields["balance"] = balance
    return Policy(**fields)
