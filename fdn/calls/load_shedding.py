"""Caller-side load shedding: a call that an overloaded node would refuse is not sent. No I/O.

Each refusal costs the overloaded node a share of its capacity. So a caller learns from the refusals how many concurrent
calls the node serves in time, and keeps no more in flight. Each refusal lowers this limit, and each finished call
raises it a little. The limit expires `OVERLOAD_S` after the last refusal.

A call's *budget* is its timeout. `fdn.runner.call_admission` makes the refusals on the serving node.
"""

import math
from typing import Final

from fdn.errors import Error
from fdn.runner.call_admission import OVERLOAD_S, admission_refusal

__all__ = ("CallBacklog", "CallBacklogs")

_GROWTH: Final = 1 / 32  # added to the limit for each call that ends
_QUEUEING_SHARE: Final = 0.25  # share of a call's budget; while replies take less, every call is sent
_LONGER_BUDGET_FACTOR: Final = 1.25  # a call with this multiple of the refused call's budget is always sent


class CallBacklog:
    """The calls to one method of one instance that have begun since its first refusal.

    Attributes:
        in_flight: The number of these calls in flight.
        limit: The number of calls in flight from which further calls may be shed.
        budget_s: The timeout of the last refused call.
        ends_at: The time at which the limit expires.
    """

    __slots__ = ("budget_s", "ends_at", "in_flight", "limit", "wait_s")

    def __init__(self) -> None:
        self.in_flight = 0
        self.limit = math.inf
        self.wait_s = 0.0  # the latency of the last call, or 0 if no other call is in flight
        self.budget_s = 0.0
        self.ends_at = 0.0

    def leave(self, took_s: float) -> None:
        """Note the end of a call that `CallBacklogs.enter` has counted."""
        self.in_flight -= 1
        self.limit += _GROWTH
        self.wait_s = took_s if self.in_flight else 0.0


class CallBacklogs(dict[tuple[str, str], CallBacklog]):
    """The backlogs by instance and target. It is empty, and costs nothing, unless a node refuses calls."""

    __slots__ = ()

    def enter(self, instance: str, target: str, budget_s: float, now: float) -> CallBacklog | None:
        """Count a call, and return its backlog if it has one.

        Raises:
            DeadlineExceeded: The call is shed, because the calls in flight would use up its budget.
        """
        # Drop the oldest entry if it has expired. Callers check that the table is not empty.
        if now > next(iter(self.values())).ends_at:
            del self[next(iter(self))]
        if (backlog := self.get((instance, target))) is None or now > backlog.ends_at:
            return None
        has_queue = backlog.in_flight >= backlog.limit and backlog.wait_s > _QUEUEING_SHARE * budget_s
        if has_queue and budget_s < _LONGER_BUDGET_FACTOR * backlog.budget_s:
            raise admission_refusal(target)
        backlog.in_flight += 1
        return backlog

    def on_error(
        self,
        error: Error,
        node: str,
        instance: str,
        target: str,
        counted: CallBacklog | None,
        budget_s: float,
        now: float,
    ) -> None:
        """Lower the limit if the node has refused the call. A refusal that a handler has propagated does not count."""
        # The fact `refused` names the target whose admission control has refused the call.
        if error.facts.get("refused") == target and error.node == node:
            backlog = self.pop((instance, target), None)  # reinserted, so that the entries stay in order of expiry
            if backlog is None or now > backlog.ends_at:
                backlog = CallBacklog()
            self[instance, target] = backlog
            backlog.budget_s = budget_s
            backlog.ends_at = now + OVERLOAD_S
            if backlog is counted:
                backlog.limit = max(1.0, min(backlog.limit, backlog.in_flight) - 1)
