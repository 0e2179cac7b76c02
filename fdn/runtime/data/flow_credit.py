"""The receiver's side of per-flow back-pressure. Wire format: `docs/spec/0001-wire.md`, section 6.2.

A *flow* is the traffic of one sender to one receiver, such as a service or a subscription. All flows of a connection
share its credit window, so one slow receiver could block the others (head-of-line blocking). This module prevents that:

1. Each queued message holds a *ticket*, and the ticket holds the credit of the message's batch. That alone paces a
   sender whose receivers keep up.
2. A ticket that stays held moves to the account of its flow, and the connection's credit returns to the sender.
3. A flow that holds one window of messages is *limited*, and its sender gets *allowances*. An allowance is one message
   for every two that the receiver has consumed. If it has consumed none, the allowance is the flow's free capacity.
4. A sender that ignores its allowances fills the flow to its capacity, and then gets no further credit.

A flow's size is measured as its *fill*; `fdn.runtime.data.flow_accounts` defines it, and holds the flows.

In two cases a member's queued messages stay on their connection's credit. Messages with priorities do, because
priorities reorder only the backlog at the sender. All messages do if the user has lowered the window, which then bounds
a member's unhandled messages.

Invariant: each held ticket counts against its connection's credit, or against a bounded flow, or against both. So the
memory of queued messages is bounded.
"""

import asyncio
from collections.abc import Callable, Hashable, Sequence
from typing import Final

import msgspec

from fdn.runtime.data.flow_accounts import FULL, TICK_S, FlowAccount, FlowReceiver, FlowSender, FlowShare, ReceiverKey
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import cancel
from fdn.settings import DataSettings, Settings
from fdn.transports.channel import Channel
from fdn.transports.limits import Limits
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.transports.wire.runs import run_length
from fdn.values.progress import NO_REPORT, REPORTS, Report

__all__ = ("ALLOWANCES", "CAPACITY", "FLOWS", "PROGRESS", "BatchCredit", "FlowCredit", "FlowTicket")

FLOWS: Final = "flows"  # the feature of a client that obeys allowances
PROGRESS: Final = "progress"  # the feature of a client that reads the reports on its receivers
ALLOWANCES: Final = "fdn.flows"  # the `to` of a CORE with allowances

CAPACITY: Final = 4.0  # the fill beyond which tickets keep their credit, for a sender that obeys allowances
_ALL_FLOWS_MAX: Final = 64.0  # the same limit for the summed fill of all flows, which bounds small messages
_ALL_BYTES_MAX: Final = 1024 * 1024 * 1024  # the same limit in bytes, which bounds large messages too
_RESERVE_SHARE: Final = 0.75  # of both limits; cycles leave the rest, so that they stop no connection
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
        self.share: FlowShare | None = None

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


class FlowCredit:
    """Moves long-held tickets to their flows. All methods belong to the data plane's loop.

    Attributes:
        window_fill: The fill of a flow that holds one window.
        receiver_of: Returns the name of the receiver that queues a session's messages to a target.
        report_on: Returns the report on a receiver, given the level of its flows.
        waits_for_client: Returns whether a receiver's messages wait for a client that makes progress.
        is_tick_near: Whether `tick_soon` has been called since the last tick.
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
        self._receivers: dict[ReceiverKey, FlowReceiver] = {}
        self._recent: list[BatchCredit] = []  # held since the last tick
        # held since the tick before that; the next tick moves them
        self._older: list[BatchCredit] = []
        self._size = self._fill = 0.0  # totals of all flows
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False
        self.receiver_of: Callable[[Session, str], str] = lambda session, target: target
        self.report_on: Callable[[ReceiverKey, int], Report] = lambda receiver, level: NO_REPORT
        self.waits_for_client: Callable[[ReceiverKey], bool] = lambda receiver: False
        self.is_tick_near = False

    @property
    def has_reserve(self) -> bool:
        """Whether the totals of all flows leave space for cycles."""
        return max(self._size / _ALL_BYTES_MAX, self._fill / _ALL_FLOWS_MAX) < _RESERVE_SHARE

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
        if not tickets:
            return
        if self._accounts and (account := self._accounts.get(_key_of(session))) is not None:
            self._move(credit, account)
        if tickets:
            self._recent.append(credit)
            if len(self._recent) == 1:
                self.tick_soon()

    def add_local(self, ticket: FlowTicket, size: int, sender: FlowSender) -> None:
        """Count a queued message from this node to itself. Such a message has no credit."""
        fill = max(1 / self._messages_max, size / self._large_bytes_max)
        # A local sender has no session, so the key of its account is None.
        self._account(None, sender).flow_to(ticket.target).add(ticket, 1, size, fill)

    def is_backlogged(self, target: str) -> bool:
        """Return whether a flow into a service of this node holds its sender back, by allowances or by credit."""
        receiver = self._receivers.get(ReceiverKey(Channel.DATA, target, is_gateway=False))
        return receiver is not None and any(it.withheld or target in it.account.limited for it in receiver.flows)

    def report_soon(self) -> None:
        """Send all notices with the next tick, because the paths of the reports have changed."""
        for account in self._accounts.values():
            account.notice_due_at = self.now()
            self.tick_soon()

    def close(self) -> None:
        """Stop the timer."""
        self._is_closed = True
        cancel(self._timer)

    # -- for accounts and flows

    def count(self, size: float, fill: float) -> None:
        """Add to the totals of all flows."""
        self._size += size
        self._fill += fill

    def receiver(self, key: ReceiverKey) -> FlowReceiver:
        """Return the state that the flows into a receiver share."""
        return self._receivers.get(key) or self._receivers.setdefault(key, FlowReceiver(key))

    def forget_unused(self, account: FlowAccount, receiver: FlowReceiver) -> None:
        """Remove an account and a receiver, each if it has lost its last flow."""
        if not account.flows and self._accounts.get(account.key) is account:
            del self._accounts[account.key]
        if not receiver.flows:
            del self._receivers[receiver.key]

    def tick_soon(self) -> None:
        """Make sure that a tick comes within `TICK_S`."""
        self.is_tick_near = True
        self.tick_within(TICK_S)

    def tick_within(self, seconds: float) -> None:
        """Make sure that a tick comes within `seconds`."""
        due_at = self.now() + seconds
        if not self._is_closed and (self._timer is None or self._timer.when() > due_at):
            cancel(self._timer)
            self._timer = self._loop.call_at(due_at, self._tick)

    def _tick(self) -> None:
        """Move the tickets that were held for a whole tick to their flows, and send the notices that are due."""
        self._timer = None
        self.is_tick_near = False
        older, self._older, self._recent = self._older, [it for it in self._recent if it.tickets], []
        for credit in older:
            self._move(credit, None)
        now = self.now()
        for account in list(self._accounts.values()):
            if now >= account.notice_due_at - TICK_S or any(flow.earned for flow in account.limited.values()):
                account.send_notice()
            else:
                self.tick_within(account.notice_due_at - now)
        if self._older:
            self.tick_soon()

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
            if not session.is_client:
                flow.keeps_credit |= self._is_lowered or any(
                    it.meta and MetaKey.PRIORITY in it.meta for it in envelopes
                )
            flow.add(credit.tickets[target], messages, size, fill)

    def _account_of(self, session: Session) -> FlowAccount:
        def notify(allowances: dict[str, int]) -> None:
            if obeys_allowances:
                session.reply(Envelope(Kind.CORE, ALLOWANCES, body=msgspec.Raw(_encode(allowances))))

        def report(reports: dict[str, Report]) -> None:
            session.reply(Envelope(Kind.CORE, REPORTS, body=msgspec.Raw(_encode(reports))))

        obeys_allowances = not session.is_client_without(FLOWS)
        sender = FlowSender(
            channel=session.channel,
            is_client=session.is_client,
            capacity=CAPACITY if obeys_allowances else FULL,
            notify=notify,
            report=report if obeys_allowances and not session.is_client_without(PROGRESS) else None,
        )
        return self._account(_key_of(session), sender)

    def _account(self, key: Hashable, sender: FlowSender) -> FlowAccount:
        return self._accounts.get(key) or self._accounts.setdefault(key, FlowAccount(self, key, sender))


def _key_of(session: Session) -> Hashable:
    """Return the key of a sender's account. A member's lanes and successive connections share one account."""
    return session if session.is_client else (session.peer, session.channel)
