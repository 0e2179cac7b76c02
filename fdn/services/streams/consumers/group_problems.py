"""Problem detection for a stream's durable groups: a backlog, a missing consumer, and new dead letters. Pure."""

import bisect
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from fdn.runtime.parts.trends import Backlog, Samples, counted, rough_duration
from fdn.services.streams.consumers.dead_letters import DeadLetter
from fdn.warnings.problems import Problem

__all__ = ("GroupWatch",)

_UNSERVED_S: Final = 10.0  # how long a group may lack a consumer; a consumer that restarts is back sooner
_UNSERVED_HOLD_S: Final = 30.0
_BEHIND_S: Final = 30.0
_STUCK_S: Final = 600.0
_NEW_S: Final = 60.0  # how long a dead letter or an expired event counts as new


class GroupWatch:
    """Samples the counters of one group during one leadership.

    Args:
        began: The loop time at which the leadership started.
        expired: A loop time before the first sample, and the group's count of expired events at that time.
    """

    def __init__(self, began: float, expired: tuple[float, int]) -> None:
        self._began = began
        self._lag, self._dead, self._expired = Backlog(), Samples(_NEW_S), Samples(_NEW_S)
        self._expired.add(*expired)

    def problems(
        self, row: Mapping[str, Any], dead: Sequence[int], letter: Callable[[int], DeadLetter], now: float, wall: float
    ) -> Iterator[Problem]:
        """Take a sample of the group's counters, and yield its current problems.

        Args:
            row: The group's description, as `fdn.stream.groups` returns it.
            dead: The sequence numbers of the group's dead letters.
            letter: Returns the dead letter with a sequence number.
        """
        for samples, field in ((self._lag, "lag"), (self._dead, "dead"), (self._expired, "expired")):
            samples.add(now, row[field])
        yield from self._lag_problems(row, now)
        # Count new letters by their times, and else by the samples. Only the samples show an old event that was retried
        # and failed again, but they miss everything before the first sample.
        new: float = len(dead) - bisect.bisect_left(dead, wall - _NEW_S, key=lambda sequence: letter(sequence).at)
        rise, span_s = self._dead.rise(_NEW_S)
        new, span_s = (rise, span_s) if not new and span_s < 2 * _NEW_S else (new, _NEW_S)
        if new > 0 and dead:
            yield Problem(
                kind="dead_letters",
                subject=f"{row['stream']}/{row['group']}",
                sentence=f"{_named(row)} has {counted(new, 'new dead letter')} in the last {rough_duration(span_s)}",
                reason=f"it has {len(dead):,} in all; the last failed with {letter(dead[-1]).error}",
                look=shlex.join(["fdn", "stream", "dead", "ls", row["stream"]]),
                numbers={"new_letters": new, "total_letters": len(dead), "window_s": round(span_s, 1)},
            )

    def _lag_problems(self, row: Mapping[str, Any], now: float) -> Iterator[Problem]:
        """Yield a problem if the group has a backlog and no consumer, or if it falls behind."""
        lag, lag_s, growth = row["lag"], row["lag_s"], self._lag.growth()
        shared: dict[str, Any] = {
            "subject": f"{row['stream']}/{row['group']}",
            "look": shlex.join(["fdn", "stream", "consumer", "ls", row["stream"]]),
            "causes": (f"stream_majority:{row['stream']}",),
        }
        numbers = {"lag_events": lag, "lag_s": round(lag_s, 1)}
        reason = f"its oldest unfinished event is {rough_duration(lag_s)} old"
        expired, expired_s = self._expired.rise(_NEW_S)
        loss = ""
        if expired > 0:
            loss = f", and lost up to {expired:,.0f} to retention in the last {rough_duration(expired_s)}"
            numbers |= {"expired_events": expired, "window_s": round(expired_s, 1)}
        if not row["consumers"]:
            if loss or (lag and min(lag_s, now - self._began) >= _UNSERVED_S):
                yield Problem(
                    kind="group_without_consumer",
                    sentence=f"{_named(row)} has no consumer, and is {counted(lag, 'event')} behind{loss}",
                    reason=f"{reason}; start a consumer, or remove the group with `fdn stream consumer rm`",
                    numbers=numbers,
                    hold_s=0.0 if loss else _UNSERVED_HOLD_S,
                    **shared,
                )
            return
        is_late = lag_s >= _BEHIND_S and lag > row["running"] + row["retrying"]
        if growth is None and not (is_late or expired > 0):
            return
        sentence = f"{_named(row)} is {counted(lag, 'event')} behind{loss}"
        if growth is not None and not loss:
            sentence += f", {growth.items:,} more than {rough_duration(growth.span_s)} ago"
            numbers |= {"growth_events": growth.items, "window_s": round(growth.span_s, 1)}
        is_stuck = lag_s >= _STUCK_S and self._lag.rise(_STUCK_S / 2)[0] >= 0
        yield Problem(
            kind="group_behind",
            level="warning" if self._lag.is_unrelieved or is_stuck or expired > 0 else "notice",
            sentence=sentence,
            reason=f"{reason}; {row['problem'] or 'it has ' + counted(len(row['consumers']), 'consumer')}",
            numbers=numbers,
            hold_s=0.0 if expired > 0 else None,
            **shared,
        )


def _named(row: Mapping[str, Any]) -> str:
    return f"group {row['group']} of stream {row['stream']}"
