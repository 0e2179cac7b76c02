"""Deadline-aware admission control: under overload, a call that cannot finish in time is refused. No I/O.

Without it, each call of a full queue would start just before its deadline, and no reply would be in time. A method
counts as overloaded for `OVERLOAD_S` after a call has missed its deadline. Otherwise nothing is refused. A call's
*budget* is its timeout.

Under overload, a call needs time for its run and for the transit of its reply:

- A call that has waited for `WAITED_SHARE` of its budget must have time for a slow recent run.
- A call that has hardly waited needs time only for the fastest recent run.

A refusal prolongs the overload only if the call has waited for `_MISSED_SHARE` of its budget. Otherwise refusals alone
could keep the method overloaded.
"""

import collections
import math
from typing import Final

from fdn.errors import DeadlineExceeded

__all__ = ("OVERLOAD_S", "WAITED_SHARE", "CallAdmission", "admission_refusal")

WAITED_SHARE: Final = 0.05  # a call is timed and checked once it has spent this share of its budget in the queue
_SAMPLES: Final = 32
_ESTIMATE_EVERY: Final = 8  # runs between two estimates; an estimate costs as much as a quick call
_QUANTILE: Final = 0.95
OVERLOAD_S: Final = 10.0  # how long a method counts as overloaded after a missed deadline
_MISSED_SHARE: Final = 0.5  # a refused call counts as a miss if it has spent this share of its budget in the queue
_REPLY_SHARE: Final = 0.1  # the share of a call's budget that is reserved for the transit of its reply
_REPLY_S_MIN: Final = 0.02
_REPLY_S_MAX: Final = 0.2
_CUT_FACTOR: Final = 1.25  # a run that its deadline has cancelled would have taken longer


class CallAdmission:
    """The recent run times of one method, and its overload state.

    Attributes:
        overloaded_until: The loop time until which every call is checked, because a call has missed its deadline.
    """

    __slots__ = ("_ended", "_estimates", "_runs", "overloaded_until")

    def __init__(self) -> None:
        # each run's seconds, and whether it reached its deadline
        self._runs = collections.deque[tuple[float, bool]]((), _SAMPLES)
        self._ended = 0
        self._estimates: tuple[float, float] | None = None
        self.overloaded_until = -math.inf

    def should_check(self, left_s: float, budget_s: float, now: float) -> bool:
        """Return whether to time and check a call. Under overload it always is: it may have queued before arrival."""
        return left_s < (1 - WAITED_SHARE) * budget_s or now < self.overloaded_until

    def should_refuse(self, left_s: float, budget_s: float, now: float) -> bool:
        """Return whether to refuse a call with `left_s` of its `budget_s`. Use it only while other calls are queued."""
        if now > self.overloaded_until:
            return False
        self._estimates = fastest_s, usual_s = self._estimates or self._estimate()
        has_waited = left_s < (1 - WAITED_SHARE) * budget_s
        if left_s >= (usual_s if has_waited else fastest_s) + _reply_s(budget_s):
            return False
        if left_s < (1 - _MISSED_SHARE) * budget_s:
            self.on_missed(now)
        return True

    def on_missed(self, now: float) -> None:
        """Note that a call has missed its deadline in the queue."""
        self.overloaded_until = now + OVERLOAD_S

    def on_ended(self, began: float, deadline_at: float, budget_s: float, now: float) -> None:
        """Record the run time of a checked call. A call that ends at its deadline counts as a miss."""
        is_late = now >= deadline_at - _reply_s(budget_s) / 10
        if is_late:
            self.on_missed(now)
        self._runs.append(((now - began) * (_CUT_FACTOR if is_late else 1.0), is_late))
        self._ended += 1
        if is_late or self._ended <= _SAMPLES or self._ended % _ESTIMATE_EVERY == 0:
            self._estimates = None

    def _estimate(self) -> tuple[float, float]:
        """Return the seconds of the fastest recent run, and of a slow run (`_QUANTILE`).

        Runs that reached their deadline affect only the median, so hanging runs matter only if most runs hang.
        """
        ended = sorted(seconds for seconds, is_cut in self._runs if not is_cut) or [0.0]
        median_s = sorted([0.0, *(seconds for seconds, _ in self._runs)])[len(self._runs) // 2]
        return ended[0], max(ended[int(_QUANTILE * (len(ended) - 1))], median_s)


def _reply_s(budget_s: float) -> float:
    """Return the seconds to reserve for the transit of a reply."""
    return min(max(_REPLY_SHARE * budget_s, _REPLY_S_MIN), _REPLY_S_MAX)


def admission_refusal(target: str) -> DeadlineExceeded:
    """Return the error of a refused call. It has the class that the call would have raised at its deadline."""
    return DeadlineExceeded(
        f"{target} was not begun: calls queue, and it cannot finish in the time that it has left",
        hint="call less often, allow more time, or add capacity",
        refused_early=True,
        refused=target,
    )
