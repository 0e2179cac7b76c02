"""The receiver's side of per-flow back-pressure. Wire format: `docs/spec/0001-wire.md`, section 6.2.

A *flow* is the traffic of one sender to one receiver, such as a service or a subscription. All flows of a connection
share its credit window, so one slow receiver could block the others (head-of-line blocking). This module prevents that:

1. Each queued message holds a *ticket*, and the ticket holds the credit of the message's batch. That alone paces a
   sender whose receivers keep up.
2. A ticket that stays held moves to the account of its flow, and the connection's credit returns to the sender.
3. A flow that holds one window of messages is *limited*, and its sender gets *allowances*. An allowance is one message
   for every two that the receiver has consumed. If it has consumed none, the allowance is the flow's free capacity.
4. A sender that ignores its allowances fills the flow to its capacity, and then gets no further credit.

A flow's size is measured as its *fill*; see `_FULL`.

In two cases a member's queued messages stay on their connection's credit. Messages with priorities do, because
priorities reorder only the backlog at the sender. All messages do if the user has lowered the window, which then bounds
a member's unhandled messages.

Invariant: each held ticket counts against its connection's credit, or against a bounded flow, or against both. So the
memory of queued messages is bounded.
"""

import asyncio
import collections
import math
from collections.abc import Callable, Hashable, Sequence
from typing import Final

import msgspec

from fdn.runtime.links.sessions import Session
from fdn.scopes.background import cancel
from fdn.settings import DataSettings, Settings
from fdn.transports.limits import Limits
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.transports.wire.runs import run_length

__all__ = ("ALLOWANCES", "FLOWS", "BatchCredit", "FlowAccount", "FlowCredit", "FlowTicket")

FLOWS: Final = "flows"  # the feature of nodes that send allowances, and of senders that obey them
ALLOWANCES: Final = "fdn.flows"  # the `to` of a CORE with allowances

_TICK_S: Final = 0.05  # a ticket moves to its flow after one to two ticks
# between two notices to the sender of a limited flow, so that a lost notice does no harm
_NOTICE_INTERVAL_S: Final = 1.0
# A flow's fill is 1 when it holds as much as a connection's window and its sender's queue together.
_FULL: Final = 1.0
_STEP: Final = 1 / 8  # a change of the fill that is reported to the sender at once, before the next tick
# the fill at which allowances stop; it leaves a margin for the messages in flight when a flow becomes full
_GRANTS_BELOW: Final = 2.5
_CAPACITY: Final = 4.0  # the fill beyond which tickets keep their credit, for a sender with the feature `flows`
_ALL_FLOWS_MAX: Final = 64.0  # the same limit for the summed fill of all flows, which bounds small messages
_ALL_BYTES_MAX: Final = 1024 * 1024 * 1024  # the same limit in bytes, which bounds large messages too
# a smaller body is copied out of its batch, or it would keep the whole frame in memory
_COPIED_BYTES_MAX: Final = 16 * 1024
_QUEUED_KINDS: Final = frozenset({Kind.CALL, Kind.CAST, Kind.EVENT, Kind.RUN})
_encode = msgspec.msgpack.Encoder().encode

GiveBack = Callable[[Session, int, int], None]


class BatchCredit:
    """The credit of one batch or large message. It returns to the sender when no ticket holds it.

    Args:
        give_back: Returns the credit, given the session, the messages and the bytes.
        is_large: Whether the credit belongs to the window for large messages.

    Attributes:
        tickets: The tickets that hold the credit, by target.
    """

    __slots__ = ("envelopes", "give_back", "is_large", "messages", "session", "size", "tickets")

    def __init__(
        self,
        session: Session,
        envelopes: Sequence[Envelope],
        messages: int,
        size: int,
        give_back: GiveBack,
        is_large: bool = False,
    ) -> None:
        self.session = session
        self.envelopes = envelopes
        self.messages = messages
        self.size = size
        self.give_back = give_back
        self.is_large = is_large
        self.tickets: dict[str, FlowTicket] = {}

    def remove(self, ticket: "FlowTicket") -> None:
        """End the hold of one ticket."""
        ticket.credit = None
        del self.tickets[ticket.target]
        if not self.tickets:
            self.envelopes = ()
            self.give_back(self.session, self.messages, self.size)


class FlowTicket:
    """The ticket of one batch's messages for one target. See `data_plane.Ticket`.

    `held` counts one hold for the dispatch, and one for each queued message. `FlowCredit.on_dispatched` releases the
    first, and the receiver's queue releases the others. A held ticket is in one of three states:

    - New: it has `credit`, and no `share`. It moves after one to two ticks, or at once if its flow already exists.
    - Moved: it has a `share`, and has let go of its `credit`.
    - Withheld: it has both, because its flow had no capacity. It lets go of the credit when the flow has capacity
      again.

    Attributes:
        credit: The credit that the ticket holds, or None.
        share: The ticket's entry in its flow, or None.
    """

    __slots__ = ("credit", "held", "share", "target")

    def __init__(self, credit: BatchCredit | None, target: str) -> None:
        self.credit = credit
        self.target = target
        self.held = 1  # the dispatch holds the ticket until `FlowCredit.on_dispatched`
        self.share: _Share | None = None

    def switch_to(self, target: str) -> "FlowTicket":
        """Return the ticket for the batch's next message, which has another target."""
        credit = self.credit
        assert credit is not None
        # No message of this batch has been queued yet, so the ticket can be reused.
        if self.held == 1 and not credit.tickets:
            self.target = target
            return self
        credit.tickets[self.target] = self
        return credit.tickets.get(target) or FlowTicket(credit, target)

    def release(self) -> None:
        self.held -= 1
        if not self.held and self.credit is not None:
            self.credit.remove(self)
        if self.share is not None:
            self.share.on_released(self.held)


class _Share:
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
        taken: The messages that the receiver has consumed since the last notice.
        notified_fill: The fill at the last notice.
        has_priorities: Whether a member's message with a priority has waited in the flow.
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
        self.has_priorities = False

    @property
    def allowance(self) -> int:
        """The further messages that the sender may send: half of those consumed, so that the queue shrinks."""
        if self.fill >= _GRANTS_BELOW or not self.messages:
            return 0
        # If none was consumed, allow the free fill, converted to messages of the flow's mean size.
        return math.ceil(self.taken / 2 or max(0.0, _FULL - self.fill) * self.messages / self.fill)

    def _has_capacity(self, fill: float) -> bool:
        return fill < self.account.capacity and self.account.owner.has_capacity and not self.has_priorities

    def add(self, ticket: FlowTicket, messages: int, size: int, fill: float) -> None:
        """Account for a ticket in this flow. Its connection's credit returns if the flow has free capacity."""
        account = self.account
        has_capacity = not self.withheld and self._has_capacity(self.fill)
        ticket.share = _Share(self, ticket.held, messages, size, fill)
        self.messages += messages
        self.fill += fill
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
        # A withheld ticket without credit has been released meanwhile, and only needs to leave the queue.
        while self.withheld and (self.withheld[0].credit is None or self._has_capacity(self.fill - self.withheld_fill)):
            ticket = self.withheld.popleft()
            assert ticket.share is not None
            ticket.share.is_withheld = False
            self.withheld_fill -= ticket.share.fill
            if ticket.credit is not None:
                ticket.credit.remove(ticket)
        account.on_changed(self)


class FlowAccount:
    """The flows of one sender on one channel.

    Attributes:
        notify: Sends the allowances, by receiver, to the sender.
        capacity: The fill up to which a flow returns the connection's credit.
        is_notice_due: Whether the sender has earned an allowance since the last notice.
    """

    def __init__(
        self, owner: "FlowCredit", key: Hashable, notify: Callable[[dict[str, int]], None], capacity: float
    ) -> None:
        self.owner = owner
        self.key = key
        self.notify = notify
        self.capacity = capacity
        self.flows: dict[str, _Flow] = {}
        # The flows whose sender gets allowances. Like `flows`, it is keyed by receiver.
        self.limited: dict[str, _Flow] = {}
        self.is_notice_due = False
        self.notified_at = 0.0

    def flow_to(self, receiver: str) -> _Flow:
        """Return the flow to a receiver. The caller must add a ticket to a new flow at once, or it is never removed."""
        return self.flows.get(receiver) or self.flows.setdefault(receiver, _Flow(self, receiver))

    def on_changed(self, flow: _Flow) -> None:
        """Notify the sender if a flow has become limited, is not limited any more, or has changed by `_STEP`."""
        if flow.receiver not in self.limited:
            if flow.fill >= self.owner.window_fill and not flow.has_priorities:
                self.limited[flow.receiver] = flow
                flow.taken = 0
                self.send_notice()
        # Hysteresis: a flow becomes limited at one window, and free again at half a window.
        elif flow.fill <= self.owner.window_fill / 2 or flow.has_priorities:
            del self.limited[flow.receiver]
            self.send_notice()
        elif abs(flow.fill - flow.notified_fill) >= _STEP:
            self.send_notice()
        elif flow.taken and not self.is_notice_due:
            self.is_notice_due = True
            self.owner.tick_within(_TICK_S)
        if not flow.messages and self.flows.get(flow.receiver) is flow:
            del self.flows[flow.receiver]
            if not self.flows:
                self.owner.forget(self)

    def send_notice(self) -> None:
        """Send the allowances of all limited flows."""
        allowances = {}
        for receiver, flow in self.limited.items():
            allowances[receiver] = flow.allowance
            flow.taken = 0
            flow.notified_fill = flow.fill
        self.is_notice_due = False
        self.notified_at = self.owner.now()
        if self.limited:
            self.owner.tick_within(_NOTICE_INTERVAL_S)
        self.notify(allowances)


class FlowCredit:
    """Moves long-held tickets to their flows. All methods belong to the data plane's loop.

    Attributes:
        window_fill: The fill of a flow that holds one window.
        receiver_of: Returns the name of the receiver that queues a session's messages to a target.
    """

    def __init__(self, settings: Settings, limits: Limits, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.now = loop.time
        self._messages_max = settings.data.credit_messages + limits.outbox_messages_max
        self._bytes_max = settings.data.credit_bytes + limits.outbox_bytes_max
        self._large_bytes_max = settings.data.bulk_window_bytes + limits.outbox_bulk_bytes_max
        self.window_fill = min(
            settings.data.credit_messages / self._messages_max,
            settings.data.credit_bytes / self._bytes_max,
            settings.data.bulk_window_bytes / self._large_bytes_max,
        )
        data, default = settings.data, DataSettings()
        self._is_lowered = data.credit_messages < default.credit_messages or data.credit_bytes < default.credit_bytes
        self._accounts: dict[Hashable, FlowAccount] = {}
        self._recent: list[BatchCredit] = []  # held since the last tick
        # held since the tick before that; the next tick moves them
        self._older: list[BatchCredit] = []
        self._size = self._fill = 0.0  # totals of all flows
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False
        self.receiver_of: Callable[[Session, str], str] = lambda session, target: target

    @property
    def has_capacity(self) -> bool:
        """Whether the totals of all flows are below their limits."""
        return self._size < _ALL_BYTES_MAX and self._fill < _ALL_FLOWS_MAX

    def on_dispatched(self, ticket: FlowTicket) -> None:
        """End the dispatch of a batch, and return its credit if no message was queued.

        Args:
            ticket: The ticket of the batch's last message.
        """
        credit = ticket.credit
        assert credit is not None
        session, tickets = credit.session, credit.tickets
        # Only the dispatch holds the ticket, so no handler has queued a message.
        if ticket.held == 1 and not tickets:
            credit.give_back(session, credit.messages, credit.size)
            return
        tickets[ticket.target] = ticket
        # Release the dispatch's own hold on each ticket. A ticket without queued messages then removes itself from
        # `tickets`.
        for each in list(tickets.values()):
            each.release()
        # A member's tickets stay on the connection's credit if it lacks `FLOWS`, or if the user has lowered the window.
        if not tickets or not (session.is_client or (FLOWS in session.hello.features and not self._is_lowered)):
            return
        if self._accounts and (account := self._accounts.get(_key_of(session))) is not None:
            self._move(credit, account)
        if tickets:
            self._recent.append(credit)
            if len(self._recent) == 1:
                self.tick_within(_TICK_S)

    def add_local(self, ticket: FlowTicket, size: int, notify: Callable[[dict[str, int]], None]) -> None:
        """Count a queued message from this node to itself. Such a message has no credit."""
        fill = max(1 / self._messages_max, size / self._large_bytes_max)
        # A local sender has no session, so its callback is also the key of its account.
        self._account(notify, notify, _CAPACITY).flow_to(ticket.target).add(ticket, 1, size, fill)

    def close(self) -> None:
        """Stop the timer."""
        self._is_closed = True
        cancel(self._timer)

    # -- for accounts and flows

    def count(self, size: float, fill: float) -> None:
        """Add to the totals of all flows."""
        self._size += size
        self._fill += fill

    def forget(self, account: FlowAccount) -> None:
        """Remove an account without flows."""
        if self._accounts.get(account.key) is account:
            del self._accounts[account.key]

    def tick_within(self, seconds: float) -> None:
        """Make sure that a tick comes within `seconds`."""
        due_at = self.now() + seconds
        if not self._is_closed and (self._timer is None or self._timer.when() > due_at):
            cancel(self._timer)
            self._timer = self._loop.call_at(due_at, self._tick)

    def _tick(self) -> None:
        """Move the tickets that were held for a whole tick to their flows, and send the notices that are due."""
        self._timer = None
        older, self._older, self._recent = self._older, [it for it in self._recent if it.tickets], []
        for credit in older:
            self._move(credit, None)
        now = self.now()
        for account in list(self._accounts.values()):
            if account.limited and (account.is_notice_due or now >= account.notified_at + _NOTICE_INTERVAL_S - _TICK_S):
                account.send_notice()
            elif account.limited:
                self.tick_within(account.notified_at + _NOTICE_INTERVAL_S - now)
        if self._older:
            self.tick_within(_TICK_S)

    def _move(self, credit: BatchCredit, only_in: FlowAccount | None) -> None:
        """Move a batch's tickets to their flows; with `only_in`, just to the flows that this account already has."""
        session = credit.session
        receivers = {it: self.receiver_of(session, it) for it, ticket in credit.tickets.items() if not ticket.share}
        if only_in is not None:
            receivers = {target: receiver for target, receiver in receivers.items() if receiver in only_in.flows}
        waiting: dict[str, list[Envelope]] = {}
        for envelope in credit.envelopes if receivers else ():
            if envelope.to in receivers and envelope.kind in _QUEUED_KINDS:
                waiting.setdefault(envelope.to, []).append(envelope)
        # Whether every envelope of the batch belongs to a ticket that moves now.
        is_whole = sum(map(len, waiting.values())) == len(credit.envelopes)
        for target, envelopes in waiting.items():
            messages = sum(run_length(it) if it.kind == Kind.RUN else 1 for it in envelopes) or 1
            size = credit.size if is_whole and len(waiting) == 1 else sum(len(it.body) for it in envelopes)
            for envelope in () if is_whole else envelopes:
                if type(envelope.body) is msgspec.Raw and len(envelope.body) <= _COPIED_BYTES_MAX:
                    envelope.body = envelope.body.copy()
            bytes_max = self._large_bytes_max if credit.is_large else self._bytes_max
            fill = max(messages / self._messages_max, size / bytes_max)
            flow = self._account_of(session).flow_to(receivers[target])
            if not session.is_client and any(it.meta and MetaKey.PRIORITY in it.meta for it in envelopes):
                flow.has_priorities = True
            flow.add(credit.tickets[target], messages, size, fill)

    def _account_of(self, session: Session) -> FlowAccount:
        def notify(allowances: dict[str, int]) -> None:
            if obeys_allowances:
                session.reply(Envelope(Kind.CORE, ALLOWANCES, body=msgspec.Raw(_encode(allowances))))

        obeys_allowances = FLOWS in session.hello.features
        return self._account(_key_of(session), notify, _CAPACITY if obeys_allowances else _FULL)

    def _account(self, key: Hashable, notify: Callable[[dict[str, int]], None], capacity: float) -> FlowAccount:
        return self._accounts.get(key) or self._accounts.setdefault(key, FlowAccount(self, key, notify, capacity))


def _key_of(session: Session) -> Hashable:
    """Return the key of a sender's account. A member's lanes and successive connections share one account."""
    return session if session.is_client else (session.peer, session.channel)
