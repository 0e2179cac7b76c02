"""How a node treats a service that it calls: whom it asks, how long it insists, and when it spares the service.

One `Policy` says all of it, for a service (`[services.NAME]` in the settings) or for single calls. The order in which
its parts act is fixed, whatever the order in which they are written: the limits on what is begun (`rate_max`,
`calls_max`), once for a call; then, for each try, the breaker, the choice of an instance, and the try's own time; then
whether there is a further try. A call has one deadline, which holds for all of it.
"""

import dataclasses
from typing import ClassVar

from fdn.errors import ConfigError
from fdn.settings.fields import check_field, one_of, read_field, within

__all__ = ("BALANCES", "Policy")

BALANCES = ("round-robin", "random", "least-loaded", "p2c", "peak-ewma", "hash")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """`services.NAME`: how this node treats a service that it calls. `[services."*"]` is for those not named.

    Raises:
        ConfigError: A value is not possible.
    """

    KEY: ClassVar[str] = "services.NAME"

    # Whose turn it is: "round-robin" by turns, "random"; "least-loaded", with the fewest of our calls under way; "p2c",
    # the less loaded of two at random; "peak-ewma", the one of two that is expected to answer sooner; "hash", where
    # calls with a `key` stay with their instance until it has a quarter more than its share. All heed weights.
    balance: str = one_of(*BALANCES)

    # A tag such as "zone": instances on nodes that have the same value of it as ours come first, and the others have
    # work only while none of those is well. Empty asks all alike.
    prefer: str = ""

    # Seconds in which an instance that has just come gets more and more, from a tenth of its share up to all of it.
    # Higher is for services that warm up slowly.
    slow_start_s: float = within(0.0, 0.0, 3600.0)

    # Failures in a row after which an instance is left out for a while, if another one answers; 0 leaves out none. This
    # and the next two are for all calls to the service: what the settings say of it comes before the policy of a call.
    eject_after: int = within(5, 0, 1_000_000)

    # Seconds for which it is left out; as many more each time that it fails again when it is back, up to ten times.
    eject_s: float = within(5.0, 0.001, 86400.0)

    # The share of the instances that may be left out at once. What is above it stays, however often it fails.
    eject_share_max: float = within(0.5, 0.0, 1.0)

    # Further tries, each at another instance if there is one. What surely was not carried out may be tried again; what
    # may have been only if its method is marked `@fdn.idempotent`.
    retries: int = within(0, 0, 16)

    # Seconds before the second further try, at most; the first goes out at once. It doubles with each, up to a second,
    # and chance takes a part of it away.
    retry_pause_s: float = within(0.02, 0.0, 60.0)

    # Further tries as a share of the calls of the last ten seconds; besides, there is one a second. When a service
    # fails as a whole, this is all that retries add to its load.
    retry_share_max: float = within(0.2, 0.0, 10.0)

    # Seconds that one try may take, before the next one; 0 gives each all that is left until the deadline. Below what
    # the method takes when it is slow, it makes every call fail.
    try_timeout_s: float = within(0.0, 0.0, 86400.0)

    # Seconds without an answer after which an idempotent call is also made at a second instance: the first answer
    # counts, and the other call is cancelled. 0 never does.
    hedge_after_s: float = within(0.0, 0.0, 3600.0)

    # The same after the time in which so many of a hundred calls were answered lately, but not before
    # `hedge_after_s`. 95 shortens the tail for a twentieth more calls; 0 never does.
    hedge_percentile: float = within(0.0, 0.0, 99.9)

    # Calls of this node to the service that may be under way at once; further ones are refused (Overloaded). 0 has no
    # bound but `calls.in_flight_max`. Lower keeps one slow service from taking all of a caller.
    calls_max: int = within(0, 0, 10_000_000)

    # Calls of this node to the service in `rate_window_s`; further ones are refused (Overloaded). 0 has no bound.
    rate_max: int = within(0, 0, 1_000_000_000)

    # Seconds that `rate_max` is for.
    rate_window_s: float = within(1.0, 0.001, 86400.0)

    # How they are counted: "bucket" lets a full window's worth go at once, and refills it steadily; "window" never lets
    # more than `rate_max` go in any window, but for what it knows of the last one only on average.
    rate_kind: str = one_of("bucket", "window")

    # Whether `rate_max` is this node's, or the "cluster"'s: then each living member has an equal share of it, which is
    # lost where it is not used.
    rate_scope: str = one_of("node", "cluster")

    # The share of failed tries within ten seconds at which the breaker opens: calls are refused at once (Unreachable)
    # instead of waiting for a service that does not answer. 0 has none.
    breaker_share: float = within(0.0, 0.0, 1.0)

    # Tries within these ten seconds below which it stays closed, whatever becomes of them.
    breaker_calls_min: int = within(20, 1, 1_000_000)

    # Seconds until an open breaker lets single calls through to see whether the service is back.
    breaker_open_s: float = within(2.0, 0.001, 86400.0)

    def __post_init__(self) -> None:
        for field in dataclasses.fields(self):
            value = getattr(self, field.name)
            try:
                object.__setattr__(self, field.name, value := read_field(field, value))
                check_field(field.name, field, value)
            except ValueError as error:
                raise ConfigError(f"Policy({field.name}={value!r}): {error}", key=field.name) from None

    def __str__(self) -> str:
        said = (
            f"{field.name}={getattr(self, field.name)}"
            for field in dataclasses.fields(self)
            if getattr(self, field.name) != field.default
        )
        return " ".join(said) or "defaults"

    @property
    def guards(self) -> bool:
        """Whether the policy needs more than load balancing for each call."""
        return bool(
            self.retries
            or self.try_timeout_s
            or self.hedge_after_s
            or self.hedge_percentile
            or self.calls_max
            or self.rate_max
            or self.breaker_share
        )
