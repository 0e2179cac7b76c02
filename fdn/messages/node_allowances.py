"""A member's allowances from all nodes on one channel, and the wait for an allowance.

An allowance is the number of further messages that a full receiver accepts; see `fdn.messages.allowances`. The
nodes' reports extend a wait, and show a handler its cycle; see `fdn.values.progress`.
"""

import asyncio
import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.errors import DeadlineExceeded, Overloaded
from fdn.messages.allowances import Allowances
from fdn.messages.route_directory import Route
from fdn.messages.send_deadline import AtMostOnceDeadline, extended, wait_until
from fdn.messages.wait_graph import WaitGraph
from fdn.runtime.data.data_plane import Origin, Ticket
from fdn.runtime.diagnostics.facts import Fact, LinkCongested, LinkRelieved
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope
from fdn.values.progress import NO_REPORT, RECHECKS, Path, Report, cycle_error, is_exhausted

if TYPE_CHECKING:
    from fdn.messages.received_reports import Reports

__all__ = ("NodeAllowances",)

_notices = msgspec.msgpack.Decoder(dict[str, int])
_SLOW_SERVICE: Final = "the receiver's handlers cannot keep up: slow down, or add nodes that serve it"
_SLOW_SUBSCRIBER: Final = (
    "a subscriber cannot keep up: publish less, add members to its consumer group, or give it a policy that drops. "
    "The other nodes received the event"
)


class NodeAllowances:
    """The allowances that other nodes have granted on one channel. Call all methods on the data plane's loop.

    Args:
        of_events: Whether the channel carries events, and not calls and casts.

    Attributes:
        by_node: The allowances of the nodes that have a full receiver. It is usually empty, so test it first.
        publish: Called with a fact when a node begins or ceases to send allowances.
    """

    graph: WaitGraph

    def __init__(self, loop: asyncio.AbstractEventLoop, *, of_events: bool) -> None:
        self._loop = loop
        self._of_events = of_events
        self._reports: dict[str, Reports] = {}
        self.by_node: dict[str, Allowances] = {}
        self.publish: Callable[[Fact], None] = lambda fact: None

    def on_notice(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Apply the allowances in a member's CORE message. Ignore a client's."""
        if not origin.is_client:
            with contextlib.suppress(ValueError, RecursionError):  # the sender resends its notice
                self.put(origin.peer, _notices.decode(envelope.body))

    def put(self, node: str, notice: dict[str, int]) -> None:
        now, channel = self._loop.time(), Channel.EVENTS if self._of_events else Channel.DATA
        if notice and node not in self.by_node:
            reason = f"a window of the receiver's work waits for {next(iter(notice))[:200]!r}"
            self.publish(LinkCongested(now, node, channel.value, 0, reason))
        elif node in self.by_node and not notice:
            self.publish(LinkRelieved(now, node, channel.value, 0))
        allowances = self.by_node.pop(node, None) or Allowances(are_patterns=self._of_events)
        if notice:
            self.by_node[node] = allowances
        allowances.on_notice(notice, now)

    def on_reports(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Apply the reports in a member's CORE message. Ignore a client's."""
        if not origin.is_client:
            with contextlib.suppress(ValueError, TypeError, RecursionError):
                self.put_reports(origin.peer, msgspec.msgpack.decode(envelope.body))

    def put_reports(self, node: str, notice: Any) -> None:
        now = self._loop.time()
        if node not in self._reports:
            from fdn.messages.received_reports import Reports  # imported late, because most nodes never wait

            self._reports = {other: it for other, it in self._reports.items() if not it.is_obsolete(now)}
            self._reports[node] = Reports(are_patterns=self._of_events)
        self._reports[node].put(notice, now)

    def report_on(self, node: str, receiver: str) -> Report:
        return self._reports[node].of(receiver, self._loop.time()) if node in self._reports else NO_REPORT

    def reports_on(self, target: str) -> list[Report]:
        """Return the current reports of all nodes on the receivers of a target."""
        found = (self.report_on(node, name) for node, it in self._reports.items() for name in it.receivers_of(target))
        return [report for report in found if report is not NO_REPORT]

    def extend(self, deadline_at: float, node: str, target: str) -> float:
        """Return a deadline as it stands after the progress of the receiver for which a message waits."""
        if (reports := self._reports.get(node)) is None:
            return deadline_at
        blocker = self.blocker(node, target)
        receivers = [blocker] if blocker else reports.receivers_of(target)
        counts_runs = type(deadline_at) is not AtMostOnceDeadline
        return extended(deadline_at, reports.progress_at(receivers, counts_runs=counts_runs))

    def extend_by_any(self, deadline_at: float, target: str) -> float:
        """Act as `extend`, for a message whose node is not chosen yet."""
        return max((self.extend(deadline_at, node, target) for node in self._reports), default=deadline_at)

    def limits(self, node: str, target: str) -> bool:
        """Return whether a message for `target` needs an allowance from `node`."""
        allowances = self.by_node.get(node)
        return allowances is not None and bool(allowances.full_receivers(target))

    def blocker(self, node: str, target: str) -> str:
        """Return the receiver on `node` that takes no message for `target` now, or an empty string."""
        allowances = self.by_node.get(node)
        return "" if allowances is None else allowances.blocker(target, self._loop.time())

    def choose(self, route: Route, node: str, avoid: Sequence[str]) -> str:
        """Return `node`, or another instance outside `avoid` if that is less full."""
        # Prefer a node without a limit, and then a node whose allowance is not used up.
        for is_full in (self.limits, self.blocker):
            if not is_full(node, route.to):
                break
            unfit = [each for each in route.nodes if each in avoid or is_full(each, route.to)]
            if len(unfit) < len(route.nodes):
                return route.next_but(unfit)
        return node

    def try_spend(self, node: str, target: str) -> bool:
        """Use an allowance, if the message needs one. Return False if there is none."""
        if self.blocker(node, target):
            return False
        if (allowances := self.by_node.get(node)) is not None:
            allowances.spend(target)
        return True

    async def spend(
        self, node: str, target: str, deadline_at: float, *, refuses: bool = False, others: Sequence[str] = ()
    ) -> str:
        """Wait for an allowance, if the message needs one, and use it. Return the node that has granted it.

        Args:
            others: The further instances that may take the message.

        Raises:
            DeadlineExceeded: The receiver took no message in time.
            Overloaded: The receiver is full, and `refuses` is set. Or the sender's cycle has used up its reserve.
        """
        while not self.try_spend(node, target):
            if not (receiver := self.blocker(node, target)) or self._try_reserve(node, target, receiver):
                continue
            if refuses:
                raise Overloaded(f"the queue to node {node} is full for {receiver!r}", hint=self._hint, node=node)
            await self._wait(node, target, receiver, deadline_at, others)
            deadline_at = self.extend(deadline_at, node, target)
            node = next((it for it in (node, *others) if not self.blocker(it, target)), node)
        return node

    @property
    def _hint(self) -> str:
        return _SLOW_SUBSCRIBER if self._of_events else _SLOW_SERVICE

    def _cycle(self, node: str, target: str, receiver: str) -> Path:
        """Note that the running code waits for a receiver, and return the cycle that this wait belongs to."""
        if not (senders := self.graph.senders(target, receiver)):
            return ()
        self.graph.add(senders, (self, node, receiver), functools.partial(self.report_on, node, receiver))
        return self.report_on(node, receiver).cycle_of(senders)

    def _try_reserve(self, node: str, target: str, receiver: str) -> bool:
        """Turn one message of a receiver's reserve into an allowance, if the running code belongs to its cycle."""
        if not self._cycle(node, target, receiver) or not self._reports[node].take_reserve(receiver):
            return False
        self.by_node[node].left[receiver] = 1
        return True

    async def _wait(self, node: str, target: str, receiver: str, deadline_at: float, others: Sequence[str]) -> None:
        """Wait in a receiver's line until it may take a message, or until another instance may."""
        allowances = self.by_node[node]
        woken = asyncio.Event()
        allowances.wait(receiver, wake := woken.set)
        rechecks = bool(others) or self.graph.senders(target, receiver) is not None
        recheck_s = RECHECKS.first_s
        try:
            while allowances.is_waiting(receiver, wake) and all(self.blocker(it, target) for it in others):
                cycle = self._cycle(node, target, receiver)
                now = self._loop.time()
                if now >= allowances.expires_at or (cycle and self.report_on(node, receiver).reserve > 0):
                    return
                for each in () if is_exhausted(cycle) else (node, *others):
                    deadline_at = self.extend(deadline_at, each, target)
                if now >= deadline_at and is_exhausted(cycle):
                    raise cycle_error(cycle)
                if now >= deadline_at:
                    late = f"node {node} granted no credit before the deadline, because {receiver!r} is full"
                    raise DeadlineExceeded(late, hint=self._hint, node=node)
                due_at = min(deadline_at, allowances.expires_at)
                await wait_until(woken, min(due_at, now + recheck_s) if rechecks else due_at)
                recheck_s = RECHECKS.after(recheck_s)
        finally:
            allowances.stop_waiting(receiver, wake)
