"""A member's early warnings: forecasts that a bounded queue will fill, or a link will get too slow. Pure."""

import shlex
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from fdn.runtime.parts.trends import rough_duration
from fdn.services.alerts.trends import ResourceTrend
from fdn.values.units import format_duration
from fdn.warnings.problems import Problem

__all__ = ("EarlyWarnings",)

# share of the limit from which a trend is tracked, so idle queues and fast links cost no memory
_WATCHED_FROM: Final = 0.02
# A sample this soon after the previous one is not recorded; the previous forecasts are reused.
_SAME_MOMENT_S: Final = 0.05
# The `level_min` of a link's `ResourceTrend`, as a share of the probe's timeout.
_LINK_LEVEL_MIN: Final = 0.4
# least lead time of a forecast: nobody can act faster, and a busy machine causes such short rises
_LINK_LEAD_MIN_S: Final = 20.0
_LINK_SPAN_MIN_S: Final = 60.0  # a shorter rise gives no forecast
_LINK_HOLD_S: Final = 30.0  # how long a link must stay at the limit before an alert fires without a forecast


class _Trends:
    """One `ResourceTrend` for each name in the latest sample."""

    def __init__(self, make: Callable[[], ResourceTrend] = ResourceTrend) -> None:
        self._make = make
        self._trends: dict[str, ResourceTrend] = {}
        # By name: the forecast seconds until the limit, 0 at the limit, or None without a forecast.
        self._left_s: dict[str, float | None] = {}
        self._sampled_at = -_SAME_MOMENT_S

    def rising(self, shares: Mapping[str, float], now: float) -> list[tuple[str, float, ResourceTrend]]:
        """Record each name's used share of its limit, and return the names that are rising towards it.

        Returns:
            For each such name: the name, the seconds until the limit is reached, and the trend.
        """
        if now - self._sampled_at >= _SAME_MOMENT_S:
            self._sampled_at, known = now, self._trends
            watched = (name for name, share in shares.items() if name in known or share >= _WATCHED_FROM)
            self._trends = {name: known.get(name) or self._make() for name in watched}
            self._left_s = {name: trend.add(now, shares[name]) for name, trend in self._trends.items()}
        return [
            (name, left_s, self._trends[name])
            for name, left_s in self._left_s.items()
            if left_s is not None and name in shares and self._trends[name].slope
        ]


class EarlyWarnings:
    """Tracks the queues and the links of the member named `me`, and reports those that approach their limit."""

    def __init__(self, me: str) -> None:
        self._me = me
        self._mailboxes = _Trends()
        self._subscriptions = _Trends()
        self._links = _Trends(lambda: ResourceTrend(_LINK_LEVEL_MIN))
        self._announced: set[str] = set()  # peers whose link has a reported forecast

    def check_mailboxes(self, shares: Mapping[str, float], now: float) -> Iterator[Problem]:
        """Record the used share of each service's mailbox, and yield a problem for each one that is filling."""
        for name, left_s, trend in self._mailboxes.rising(shares, now):
            outcome = "a full mailbox refuses calls and drops casts"
            yield self._backlog_problem("mailbox", name, shares[name], left_s, trend, outcome, service=name)

    def check_subscriptions(self, shares: Mapping[str, float], now: float) -> Iterator[Problem]:
        """Record the used share of each subscription's queue by pattern, and yield a problem for each filling one."""
        for name, left_s, trend in self._subscriptions.rising(shares, now):
            outcome = "a full queue drops events or holds up their publishers"
            yield self._backlog_problem("event queue", name, shares[name], left_s, trend, outcome)

    def check_links(self, round_trips_s: Mapping[str, float], limit_s: float, now: float) -> Iterator[Problem]:
        """Record the round-trip time to each member, and yield a problem for each link that is degrading.

        Args:
            round_trips_s: The round-trip times, by member name.
            limit_s: The timeout of the failure detector's probe.
        """
        rising = self._links.rising({name: it / limit_s for name, it in round_trips_s.items()}, now)
        # A new forecast needs enough lead time and a long enough rise. Once announced, it stays while the link's trend
        # rises.
        timely = {peer for peer, left_s, _ in rising if peer in self._announced or left_s >= _LINK_LEAD_MIN_S}
        self._announced = timely & (self._announced | {it[0] for it in rising if it[2].span_s >= _LINK_SPAN_MIN_S})
        # keep the announced links, and those that have reached the limit (0 seconds left)
        rising = [it for it in rising if it[0] in self._announced or not it[1]]
        for peer, left_s, trend in rising:
            # `slope` is in shares of the limit per second, so this product is the rise in seconds.
            took_s, rise_s = round_trips_s[peer], trend.slope * trend.span_s * limit_s
            when = f"will pass {format_duration(limit_s)} in about {rough_duration(left_s)}"
            yield Problem(
                kind="link_degrading",
                subject=f"{peer}@{self._me}",
                sentence=f"the round trip from {self._me} to {peer} {when if left_s else 'is too long for probes'}",
                reason=f"it takes {format_duration(took_s)}, and rose steadily by at least {format_duration(rise_s)} "
                f"in {rough_duration(trend.span_s)}; a probe waits for {format_duration(limit_s)}",
                look=shlex.join(["fdn", "rtt", peer]),
                numbers={"round_trip_s": took_s, "limit_s": limit_s, **_numbers(left_s, trend)},
                node=self._me,
                causes=(f"node_gone:{peer}",),
                hold_s=0.0 if peer in self._announced else _LINK_HOLD_S,
            )

    def _backlog_problem(
        self, noun: str, name: str, share: float, left_s: float, trend: ResourceTrend, outcome: str, service: str = ""
    ) -> Problem:
        when = f"will be full in about {rough_duration(left_s)}" if left_s else "has filled up"
        return Problem(
            kind="backlog_filling",
            subject=f"{name}@{self._me}",
            sentence=f"the {noun} of {name} on {self._me} {when}",
            reason=f"{share:.0%} are in use, after a steady rise of at least {min(1, trend.slope * trend.span_s):.0%} "
            f"in {rough_duration(trend.span_s)}; {outcome}",
            look="fdn advise"
            if service
            else f"fdn metrics query fdn_events_pending --where node={self._me} --last 10m",
            numbers={"used_share": round(share, 3), **_numbers(left_s, trend)},
            node=self._me,
            service=service,
            causes=(f"loop_stalls:{self._me}", *([f"service_slow:{service}"] if service else ())),
        )


def _numbers(left_s: float, trend: ResourceTrend) -> dict[str, float]:
    return {"left_s": round(left_s, 1), "window_s": trend.span_s}
