"""The flows of each sender, and the allowances and reports that the sender gets. `flow_credit` gives the overview.

The flows into one receiver share its consumption equally, so no sender waits for the end of another's backlog.

A receiver on a cycle also grants a *reserve*, which only the handlers of that cycle use. While the cycle is overfull,
the receiver's limited flows stay limited and get no allowance, so that outside senders add no work.
"""

import collections
import itertools
import math
from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING, Final, NamedTuple

from fdn.transports.channel import Channel
from fdn.values.progress import EXHAUSTED, NORMAL, OVERFULL, Report

if TYPE_CHECKING:
    from fdn.runtime.data.flow_credit import FlowCredit, FlowTicket

__all__ = (
    "FULL",
    "NOTICE_INTERVAL_S",
    "TICK_S",
    "FlowAccount",
    "FlowReceiver",
    "FlowSender",
    "FlowShare",
    "ReceiverKey",
)

TICK_S: Final = 0.05  # a ticket moves to its flow after one to two ticks
NOTICE_INTERVAL_S: Final = 1.0  # between two notices to the sender of a flow, so that a lost notice does no harm
# A flow's fill is 1 when it holds as much as a connection's window and its sender's queue together.
FULL: Final = 1.0
_STEP: Final = 1 / 8  # a change of the fill that is reported to the sender at once, before the next tick
# the fill at which allowances stop; it leaves a margin for the messages in flight when a flow becomes full
_GRANTS_BELOW: Final = 2.5
_OVERFULL_FROM: Final = 3.0
_RESERVE_BELOW: Final = 16.0  # the fill at which the reserve of a cycle ends
_RESERVE_STEP: Final = 1 / 4  # the fill that one report grants
_TRICKLE: Final = 1 / 1024  # the fill that a full flow into a client is granted each second
_UNLIMITED_REPORTS_MAX: Final = 64  # the flows without allowances that one notice reports on
_ROUNDING: Final = 1e-6


class ReceiverKey(NamedTuple):
    """The identity of a receiver on one node.

    Attributes:
        name: A target, or a pattern.
        is_gateway: Whether clients' messages wait there to be forwarded.
    """

    channel: Channel
    name: str
    is_gateway: bool


class FlowSender(NamedTuple):
    """The sender of an account's flows.

    Attributes:
        capacity: The fill up to which a flow returns the connection's credit.
        notify: Sends the allowances, by receiver.
        report: Sends the reports, by receiver. None for a client without the feature `progress`.
    """

    channel: Channel
    is_client: bool
    capacity: float
    notify: Callable[[dict[str, int]], None]
    report: Callable[[dict[str, Report]], None] | None


class FlowReceiver:
    """The flows into one receiver.

    Attributes:
        messages_each: The running total of one flow's equal share of the consumed messages.
        fill_each: The same total, as fill.
    """

    def __init__(self, key: ReceiverKey) -> None:
        self.key = key
        self.flows: set[_Flow] = set()
        self.messages_each = self.fill_each = 0.0
        self._messages_seen = 0.0
        self._consumed_at = -math.inf

    def report(self, owner: "FlowCredit") -> Report:
        """Return the node's report on the receiver, in which a recently consumed message counts as progress."""
        fill = max(flow.fill for flow in self.flows)
        level = OVERFULL if fill >= _OVERFULL_FROM else NORMAL
        report = owner.report_on(self.key, level if fill < _RESERVE_BELOW and owner.has_reserve else EXHAUSTED)
        if self._messages_seen != self.messages_each:
            self._messages_seen = self.messages_each
            self._consumed_at = owner.now()
        return Report(True, report.paths) if owner.now() < self._consumed_at + NOTICE_INTERVAL_S else report


class FlowShare:
    """One ticket's contribution to its flow's totals. It shrinks as the ticket's messages are released."""

    __slots__ = ("_bytes_each", "_fill_each", "_flow", "_holds", "_messages", "is_withheld", "left")

    def __init__(self, flow: "_Flow", holds: int, messages: int, size: int, fill: float) -> None:
        self._flow = flow
        # `_holds` and `_messages` are the ticket's totals. `left` counts its messages that are still queued.
        self._holds = holds
        self._messages = self.left = messages
        self._bytes_each = size / messages
        self._fill_each = fill / messages
        self.is_withheld = False

    @property
    def fill(self) -> float:
        return self.left * self._fill_each

    def on_released(self, held: int) -> None:
        # A queue may split a RUN envelope, and then holds the ticket once for each message in it.
        self._holds = min(max(self._holds, held + 1), self._messages)
        # The messages still queued are the ticket's, in proportion to its remaining holds; `-(-a // b)` rounds up.
        taken = self.left - -(-self._messages * held // self._holds)
        if taken > 0:
            self.left -= taken
            self._flow.on_taken(taken, taken * self._bytes_each, taken * self._fill_each, self.is_withheld)


class _Flow:
    """The queued messages of one sender for one receiver.

    Attributes:
        withheld: The tickets beyond the flow's capacity, which keep their connection's credit.
        taken: The messages that the receiver has consumed since the last allowance.
        notified_fill: The fill at the last notice.
        keeps_credit: Whether all its messages stay on their connection's credit.
        is_held: Whether an overfull cycle passes through the receiver.
    """

    def __init__(self, account: "FlowAccount", receiver: str) -> None:
        self.account = account
        self.receiver = receiver
        self.messages = 0
        self.fill = 0.0
        self.withheld: collections.deque[FlowTicket] = collections.deque()
        self.withheld_fill = 0.0
        self.taken = 0
        self.notified_fill = 0.0
        self.keeps_credit = self.is_held = self._is_on_cycle = False
        self.shared = account.owner.receiver(ReceiverKey(account.sender.channel, receiver, account.sender.is_client))
        self.shared.flows.add(self)
        self._trickle_at = 0.0
        self._message_fill = 0.0  # the fill of one of the newest messages
        self.reset_share()

    def reset_share(self) -> None:
        """Count the flow's share of the consumed messages from now on."""
        self.taken = 0
        self._messages_from = self.shared.messages_each
        self._fill_from = self.shared.fill_each

    @property
    def earned(self) -> int:
        """The flow's share of the messages that the receiver has consumed since the last allowance."""
        by_fill = (self.shared.fill_each - self._fill_from) / self._message_fill
        share = int(min(self.shared.messages_each - self._messages_from, by_fill) + _ROUNDING)
        # A sender without reports sees progress only in its allowances, so it earns all that its own flow has lost.
        return max(share, self.taken) if self.account.sender.report is None or len(self.shared.flows) == 1 else share

    def take_allowance(self) -> int:
        """Return the further messages that the sender may send: half of those earned, so that the queue shrinks."""
        self.notified_fill = self.fill
        if earned := self.earned:
            self.reset_share()
        if self.fill >= _GRANTS_BELOW or self.is_held or not self.messages:
            return 0
        # If none was earned, allow the free fill, converted to messages of the flow's mean size.
        return math.ceil(earned / 2 or max(0.0, FULL - self.fill) * self.messages / self.fill) or self._take_trickle()

    def _take_trickle(self) -> int:
        """Return a small allowance while a client makes progress, so that no fixed timeout of a sender expires.

        A client frees its window in large steps, and a hung client holds its senders only until its progress ends.
        """
        owner = self.account.owner
        if owner.now() < self._trickle_at or not owner.waits_for_client(self.shared.key):
            return 0
        self._trickle_at = owner.now() + NOTICE_INTERVAL_S - TICK_S
        return int(_TRICKLE / self._message_fill)

    def renew_report(self) -> Report:
        """Return the report for the sender, and note what it says about cycles."""
        owner = self.account.owner
        report = self.shared.report(owner)
        self._is_on_cycle = bool(report.cycles)
        self.is_held = report.holds_outsiders
        if not self._is_on_cycle or not owner.has_reserve or self.fill >= _RESERVE_BELOW:
            return report
        self._release_withheld()
        return report._replace(reserve=math.ceil(_RESERVE_STEP / self._message_fill))

    def _has_capacity(self, fill: float) -> bool:
        capacity = self.account.sender.capacity + _RESERVE_BELOW * self._is_on_cycle
        return fill < capacity and self.account.owner.has_capacity and not self.keeps_credit

    def add(self, ticket: "FlowTicket", messages: int, size: int, fill: float) -> None:
        """Account for a ticket in this flow. Its connection's credit returns if the flow has free capacity."""
        account = self.account
        has_capacity = not self.withheld and self._has_capacity(self.fill)
        ticket.share = FlowShare(self, ticket.held, messages, size, fill)
        self.messages += messages
        self.fill += fill
        self._message_fill = fill / messages
        account.owner.count(size, fill)
        if ticket.credit is not None and has_capacity:
            ticket.credit.remove(ticket)
        elif ticket.credit is not None:
            ticket.share.is_withheld = True
            self.withheld.append(ticket)
            self.withheld_fill += fill
        account.on_changed(self)

    def on_taken(self, messages: int, size: float, fill: float, was_withheld: bool) -> None:
        """Subtract consumed messages, and return the credit of the withheld tickets that fit again."""
        self.messages -= messages
        self.taken += messages
        self.fill -= fill
        self.withheld_fill -= fill * was_withheld
        account = self.account
        account.owner.count(-size, -fill)
        shared = self.shared
        shared.messages_each += messages / len(shared.flows)
        shared.fill_each += fill / len(shared.flows)
        if self.withheld:
            self._release_withheld()
        account.on_changed(self)
        if not account.owner.is_tick_near:
            account.owner.tick_soon()

    def _release_withheld(self) -> None:
        # A withheld ticket without credit has been released meanwhile, and only needs to leave the queue.
        while self.withheld and (self.withheld[0].credit is None or self._has_capacity(self.fill - self.withheld_fill)):
            ticket = self.withheld.popleft()
            assert ticket.share is not None
            ticket.share.is_withheld = False
            self.withheld_fill -= ticket.share.fill
            if ticket.credit is not None:
                ticket.credit.remove(ticket)


class FlowAccount:
    """The flows of one sender on one channel.

    Attributes:
        notice_due_at: The time of the next notice, unless an earned allowance brings it forward.
    """

    def __init__(self, owner: "FlowCredit", key: Hashable, sender: FlowSender) -> None:
        self.owner = owner
        self.key = key
        self.sender = sender
        self.flows: dict[str, _Flow] = {}
        # The flows whose sender gets allowances. Like `flows`, it is keyed by receiver.
        self.limited: dict[str, _Flow] = {}
        self._has_allowances = False  # whether the last notice has named a limited flow
        self._schedule_notice()

    def flow_to(self, receiver: str) -> _Flow:
        """Return the flow to a receiver. The caller must add a ticket to a new flow at once."""
        return self.flows.get(receiver) or self.flows.setdefault(receiver, _Flow(self, receiver))

    def on_changed(self, flow: _Flow) -> None:
        """Notify the sender if a flow has become limited, is not limited any more, or has changed by `_STEP`."""
        if flow.receiver in self.limited:
            if self._is_free(flow) or abs(flow.fill - flow.notified_fill) >= _STEP:
                self.send_notice()
        elif flow.fill >= self.owner.window_fill and not flow.keeps_credit:
            self.limited[flow.receiver] = flow
            flow.reset_share()
            self.send_notice()
        elif not flow.messages:
            self._remove(flow)

    def send_notice(self) -> None:
        """Send the reports on the receivers, and then the allowances of all limited flows."""
        others = itertools.islice(self.flows.items(), _UNLIMITED_REPORTS_MAX if self.sender.report else 0)
        reports = {receiver: flow.renew_report() for receiver, flow in (self.limited | dict(others)).items()}
        for flow in list(filter(self._is_free, self.limited.values())):
            del self.limited[flow.receiver]
            if not flow.messages:
                self._remove(flow)
        self._schedule_notice()
        if self.sender.report is not None:
            self.sender.report(reports)
        if self.limited or self._has_allowances:
            self._has_allowances = bool(self.limited)
            self.sender.notify({receiver: flow.take_allowance() for receiver, flow in self.limited.items()})

    def _schedule_notice(self) -> None:
        self.notice_due_at = self.owner.now() + NOTICE_INTERVAL_S
        self.owner.tick_within(NOTICE_INTERVAL_S)

    def _is_free(self, flow: _Flow) -> bool:
        # Hysteresis: a flow becomes limited at one window, and free again at half a window.
        return flow.keeps_credit or (flow.fill <= self.owner.window_fill / 2 and not flow.is_held)

    def _remove(self, flow: _Flow) -> None:
        if self.flows.get(flow.receiver) is flow:
            del self.flows[flow.receiver]
            flow.shared.flows.remove(flow)
            self.owner.forget_unused(self, flow.shared)
