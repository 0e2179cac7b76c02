"""Detection of recurring faults from a member's own records: crashes, stalls, elections, dropped events. Pure."""

import bisect
import collections
import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from fdn.runtime.diagnostics.journal import AFTER_CRASH, AFTER_SILENCE, JournalEntry
from fdn.runtime.diagnostics.stall_watch import LoopStall
from fdn.runtime.parts.trends import Samples, counted, is_recurring, rough_duration
from fdn.services.alerts.trends import GAP_MAX_S
from fdn.values.units import format_duration
from fdn.warnings.problems import Problem

__all__ = ("LOOKBACK_S", "DroppedEvents", "crash_loops", "leader_changes", "loop_stalls")

LOOKBACK_S: Final = 900.0  # how long faults are remembered; Kubernetes waits up to five minutes before a restart

_CRASHES_MIN: Final = 3
# least time without a further fault after which a series has ended
_QUIET_S: Final = 30.0
# a restart within this time after the healer's restart command is attributed to the healer
_ORDERED_RESTART_S: Final = 120.0
_TOGETHER_S: Final = 5.0  # members that return within this time of each other return from the same network partition
_ELECTIONS_MIN: Final = 4
_ELECTIONS_S: Final = 300.0
_HANDOVER_S: Final = 15.0  # a change of leader within this time of a graceful leave or a start counts as planned
_STALLS_MIN: Final = 4
_STALLS_S: Final = 120.0
_LONG_STALLS_S: Final = 10.0  # total stall time from which widely spaced stalls count too
_DROPS_S: Final = 30.0


def crash_loops(me: str, entries: Sequence[JournalEntry], members: int, now: float) -> Iterator[Problem]:
    """Yield a problem for each member that repeatedly crashes, is restarted by the healer, or flaps.

    A member flaps when it is declared dead and returns without a restart.

    Args:
        me: This member's name.
        entries: This member's recent journal entries.
        members: The number of living members.
    """
    crashes: dict[str, list[float]] = collections.defaultdict(list)
    silences: dict[str, list[float]] = collections.defaultdict(list)
    # the healer's restart commands, by member name and action key
    restarts: dict[str, dict[str, JournalEntry]] = collections.defaultdict(dict)
    for entry in entries:
        if entry.kind == "member" and entry.cause in (AFTER_CRASH, AFTER_SILENCE):
            (crashes if entry.cause == AFTER_CRASH else silences)[entry.subject].append(entry.at)
        elif entry.event == "restart_ordered":
            restarts[entry.subject].setdefault(entry.key, entry)
    # A "deployment" entry marks a start. Two starts without a "member" entry between them count as a crash.
    own = [it for it in entries if it.subject == me and it.kind in ("deployment", "member") and it.actor == me]
    crashes[me] = [after.at for before, after in itertools.pairwise(own) if before.kind == after.kind == "deployment"]
    for name, commands in restarts.items():
        times = [it.at for it in commands.values()]
        returns = [*crashes[name], *(it.at for it in entries if it.event == "left" and it.subject == name)]
        # The first return after each restart command of the healer is no crash.
        commanded = {
            min((at for at in returns if 0 <= at - order_at < _ORDERED_RESTART_S), default=0.0) for order_at in times
        }
        crashes[name] = [at for at in crashes[name] if at not in commanded]
        if is_recurring(times, now, _CRASHES_MIN, _QUIET_S):
            what, reason = "was restarted by the healer", f"the last time, {[*commands.values()][-1].cause}"
            yield _recurring_problem("restart_loop", name, what, reason, times, now, "restarts")
    silences = _without_mass_returns(silences, members)
    flapping = {name: times for name, times in silences.items() if is_recurring(times, now, _CRASHES_MIN, _QUIET_S)}
    for name, times in crashes.items():
        if is_recurring(times, now, _CRASHES_MIN, _QUIET_S):
            what, reason = "crashed and restarted", "its process ends without leaving, as when it is killed for memory"
            yield _recurring_problem("crash_loop", name, what, reason, times, now, "crashes")
    # if most members flap, this member is the one cut off
    for name, times in flapping.items() if 2 * len(flapping) <= members else ():
        what, reason = (
            "was declared dead and returned",
            "its process runs on, so its code, its host or its network pauses",
        )
        yield _recurring_problem("node_flapping", name, what, reason, times, now, "deaths")


def _without_mass_returns(returns: Mapping[str, list[float]], members: int) -> dict[str, list[float]]:
    """Drop the times at which most members returned together, which show that this member was cut off."""
    moments = sorted((at, name) for name, times in returns.items() for at in times)

    def is_isolated(at: float) -> bool:
        first, last = (bisect.bisect(moments, (edge, "")) for edge in (at - _TOGETHER_S, at + _TOGETHER_S))
        # true if at most half of the members returned around `at`
        return 2 * len({name for _, name in moments[first:last]}) <= members

    return {name: list(filter(is_isolated, times)) for name, times in returns.items()}


def _recurring_problem(
    kind: str, name: str, what: str, reason: str, times: list[float], now: float, unit: str
) -> Problem:
    """Return the problem of a member's repeated fault. `unit` is the key under which `numbers` has the count."""
    span_s = now - times[0]
    return Problem(
        kind=kind,
        subject=name,
        level="critical" if kind == "crash_loop" else "warning",
        sentence=f"{name} {what} {len(times)} times in the last {rough_duration(span_s)}",
        reason=reason,
        look=f"fdn {'why' if kind == 'node_flapping' else 'journal'} {name}",
        numbers={unit: len(times), "window_s": round(span_s, 1)},
        since=times[0],
        node=name,
    )


def leader_changes(entries: Sequence[JournalEntry], now: float) -> Iterator[Problem]:
    """Yield a problem if the leader changes repeatedly. Changes near a graceful leave or a start are ignored."""
    planned = [it.at for it in entries if it.kind == "deployment" or it.event == "left"]
    # keyed by text, so that repeated entries for one election count once
    terms = {it.text: it for it in entries if it.kind == "leader" and now - it.at < _ELECTIONS_S}
    changes = [it for it in terms.values() if all(abs(it.at - at) > _HANDOVER_S for at in planned)]
    if is_recurring(sorted(it.at for it in changes), now, _ELECTIONS_MIN, _QUIET_S):
        span_s, leaders = now - changes[0].at, sorted({it.subject for it in changes})
        yield Problem(
            kind="leader_changes",
            sentence=f"the leader of consensus changed {len(changes)} times in the last {rough_duration(span_s)}",
            reason=f"writes and locks pause at each change; the leaders were {', '.join(leaders)}",
            look="fdn journal --kind leader",
            numbers={"changes": len(changes), "window_s": round(span_s, 1)},
            since=changes[0].at,
            causes=tuple(f"{kind}:{name}" for name in leaders for kind in ("crash_loop", "node_flapping")),
        )


def loop_stalls(me: str, stalls: Sequence[LoopStall], now: float) -> Iterator[Problem]:
    """Yield a problem if this member's event loop stalls repeatedly. `now` is on the same clock as the stalls."""
    counted_stalls = [it for it in stalls if now - it.at < _STALLS_S]
    if len(counted_stalls) < _STALLS_MIN:
        counted_stalls = [it for it in stalls if now - it.at < LOOKBACK_S]
        if sum(it.lag_s for it in counted_stalls) < _LONG_STALLS_S:
            return
    if is_recurring([it.at for it in counted_stalls], now, _STALLS_MIN, _QUIET_S / 2):
        span_s, longest_s = now - counted_stalls[0].at, max(it.lag_s for it in counted_stalls)
        where = collections.Counter(it.where for it in counted_stalls).most_common(1)[0][0]
        yield Problem(
            kind="loop_stalls",
            subject=me,
            sentence=f"the event loop of {me} was blocked {len(counted_stalls)} times "
            f"in the last {rough_duration(span_s)}",
            reason=f"once for at least {format_duration(longest_s)}; mostly in {where or 'an unknown place'}",
            look=f"fdn logs {me}",
            numbers={"stalls": len(counted_stalls), "longest_s": longest_s, "window_s": round(span_s, 1)},
            node=me,
        )


class DroppedEvents:
    """Tracks the events that a member's full subscriptions drop, by pattern."""

    def __init__(self, me: str, began: float) -> None:
        self._me = me
        self._sampled_at = began
        # each pattern's cumulative drops over time
        self._samples: dict[str, Samples] = {}

    def check(self, totals: Mapping[str, int], now: float) -> Iterator[Problem]:
        """Record each pattern's total of dropped events, and yield a problem for each pattern with recent drops."""
        # None after a gap in sampling: the totals may then include drops that are long past
        known = self._samples if now - self._sampled_at <= GAP_MAX_S else None
        self._samples = {pattern: (known or {}).get(pattern) or Samples(_DROPS_S) for pattern in totals}
        before, self._sampled_at = self._sampled_at, now
        for pattern, samples in self._samples.items():
            # a new pattern had no drops at the previous check
            if known is not None and not samples.times:
                samples.add(before, 0)
            samples.add(now, totals[pattern])
            dropped, span_s = samples.rise(_DROPS_S)
            if dropped > 0:
                yield Problem(
                    kind="events_dropped",
                    subject=f"{pattern}@{self._me}",
                    sentence=f"the subscription to {pattern} on {self._me} dropped {counted(dropped, 'event')} "
                    f"in the last {rough_duration(span_s)}",
                    reason="its reader is too slow; speed it up, raise `queue_max`, or choose the policy `wait`",
                    look=f"fdn metrics query fdn_events_dropped_total --where node={self._me} --last 10m --step 30s",
                    numbers={"dropped_events": dropped, "window_s": round(span_s, 1)},
                    node=self._me,
                    causes=(f"loop_stalls:{self._me}",),
                )
