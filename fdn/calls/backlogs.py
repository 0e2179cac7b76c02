"""Overload, on the caller's side: a call that its node would refuse is not sent. Pure.

Each refusal costs the node a share of its capacity. So a caller learns from the refusals how many of its calls the node
answers in time, and keeps no more calls open. The limit grows with each answer, and ends soon after the last refusal.
"""

import math
from typing import Final

from fdn.errors import Error
from fdn.runner.admission import OVERLOAD_S, refusal

__all__ = ("CallBacklog", "CallBacklogs")

_GROWTH: Final = 1 / 32  # of the limit, for each call that ends
_QUEUED: Final = 0.25  # of a call's time; while answers take less, every call is sent
_LONGER: Final = 1.25  # a call with this multiple of the refused call's time is always sent


class CallBacklog:
    """The calls to one method of one node that have begun since the node's first refusal."""

    __slots__ = ("budget_s", "ends_at", "limit", "open", "wait_s")

    def __init__(self) -> None:
        self.open = 0
        self.limit = math.inf
        self.wait_s = 0.0  # of the last call, while others are open
        self.budget_s = 0.0
        self.ends_at = 0.0

    def leave(self, took_s: float) -> None:
        """Note the end of a call that `CallBacklogs.enter` has counted."""
        self.open -= 1
        self.limit += _GROWTH
        self.wait_s = took_s if self.open else 0.0


class CallBacklogs(dict[tuple[str, str], CallBacklog]):
    """The backlogs by node and target. It is empty, and costs nothing, unless a node refuses calls."""

    __slots__ = ()

    def enter(self, node: str, target: str, budget_s: float, now: float) -> CallBacklog | None:
        """Count a call, and return its backlog if it has one.

        Raises:
            DeadlineExceeded: The open calls use up the time of this call.
        """
        if now > next(iter(self.values())).ends_at:
            del self[next(iter(self))]
        if (backlog := self.get((node, target))) is None or now > backlog.ends_at:
            return None
        has_queue = backlog.open >= backlog.limit and backlog.wait_s > _QUEUED * budget_s
        if has_queue and budget_s < _LONGER * backlog.budget_s:
            raise refusal(target)
        backlog.open += 1
        return backlog

    def on_error(
        self, error: Error, node: str, target: str, counted: CallBacklog | None, budget_s: float, now: float
    ) -> None:
        """Lower the limit if the node has refused the call. A refusal that a handler has passed on does not count."""
        if error.facts.get("refused") == target and error.node == node:
            backlog = self.pop((node, target), None)  # the oldest stays first
            if backlog is None or now > backlog.ends_at:
                backlog = CallBacklog()
            self[node, target] = backlog
            backlog.budget_s = budget_s
            backlog.ends_at = now + OVERLOAD_S
            if backlog is counted:
                backlog.limit = max(1.0, min(backlog.limit, backlog.open) - 1)
