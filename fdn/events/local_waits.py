"""The wait of a publisher for a full subscription on its own node, and the report on such a subscription.

No flow lies between the two, so this module applies the rules of `fdn.runtime.data.flow_credit` to the queue itself.
"""

import asyncio
import functools
import math
import weakref
from collections.abc import Callable, Iterable
from typing import Any

from fdn.events.queue import OverflowPolicy
from fdn.events.subscriptions import Subscription
from fdn.messages.send_deadline import AtMostOnceDeadline, extended, wait_until
from fdn.messages.wait_graph import WaitGraph
from fdn.runtime.data.flow_accounts import NOTICE_INTERVAL_S
from fdn.values.progress import EXHAUSTED, NORMAL, RECHECKS, Hop, Path, Report, cycle_error, is_exhausted

__all__ = ("LocalWaits", "name_of")


def name_of(pattern: str) -> str:
    """Return the name of a subscription in the wait-for graph. It equals the title of a client's subscription."""
    return f"the subscription to {pattern}"


class LocalWaits:
    """Makes this node's publishers wait for its subscriptions.

    Attributes:
        graph: The node's wait-for graph.
        is_stuck: Returns whether `handler_stuck` names a subscription.
    """

    graph: WaitGraph
    is_stuck: Callable[[object], bool]

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        # The last seen value of each queue's `taken_while_full`, and the time at which it was first seen.
        self._taken: weakref.WeakKeyDictionary[Subscription[Any], tuple[int, float]] = weakref.WeakKeyDictionary()

    def report(self, subscription: Subscription[Any], level: int = NORMAL) -> Report:
        """Return the report on a subscription. `level` is that of a flow into it."""
        paths = self.graph.paths_from(Hop(name_of(subscription.pattern), max(level, subscription._queue.level)))
        report = Report(subscription._is_read and not self.is_stuck(subscription), paths)
        # Neither a client's queue, which has another policy, nor a working cycle may make a publisher fail.
        if subscription.policy is not OverflowPolicy.WAIT or report.cycles:
            return report
        return report._replace(only_runs=self._loop.time() >= self._taken_at(subscription) + NOTICE_INTERVAL_S)

    def _taken_at(self, subscription: Subscription[Any]) -> float:
        """Return when a report has last found that the subscription had taken further events from its full queue."""
        taken, seen_at = self._taken.get(subscription, (0, -math.inf))
        if taken != subscription._queue.taken_while_full:
            seen_at = self._loop.time()
            self._taken[subscription] = subscription._queue.taken_while_full, seen_at
        return seen_at

    def hold_outsiders(self, subscriptions: Iterable[Subscription[Any]]) -> None:
        """Keep exactly the subscriptions of overfull cycles full, so that only those cycles can publish to them."""
        for subscription in subscriptions:
            if subscription._queue.full:
                subscription._queue.hold(is_held=subscription.full and self.report(subscription).holds_outsiders)

    async def wait(
        self, subscription: Subscription[Any], subject: str, blocks: Callable[[], bool], deadline_at: float
    ) -> None:
        """Wait until a subscription takes an event, which the caller must deliver before its next `await`.

        Raises:
            TimeoutError: The deadline has passed.
            Overloaded: The running handler belongs to a cycle that has used up its reserve.
        """
        woken = asyncio.Event()
        subscription._senders[woken] = None
        recheck_s = RECHECKS.first_s
        try:
            while blocks():
                report = self.report(subscription)
                senders = self.graph.senders(subject, subscription.pattern)
                cycle: Path = ()
                if senders:
                    self.graph.add(senders, subscription, functools.partial(self.report, subscription))
                    cycle = report.cycle_of(senders)
                if cycle and subscription._queue.level < EXHAUSTED:
                    subscription._queue.admits_one = True
                    return
                now = self._loop.time()
                is_ignored = report.only_runs and type(deadline_at) is AtMostOnceDeadline
                if report.makes_progress and not is_ignored and not is_exhausted(cycle):
                    deadline_at = extended(deadline_at, now)
                if now >= deadline_at:
                    raise cycle_error(cycle) if is_exhausted(cycle) else TimeoutError
                await wait_until(woken, deadline_at if senders is None else min(deadline_at, now + recheck_s))
                recheck_s = RECHECKS.after(recheck_s)
        finally:
            del subscription._senders[woken]
