"""The receiver's tracking of at-least-once messages: which are still queued or running, and which are handled.

Each queued message has a `Receipt`, which ends as handled or as returned (given back). The tracker reports both results
to the senders in HANDLED messages, and replies to their queries (spec 0001, section 4.8).

Invariant: an unknown number is reported as returned. Forgetting a stream therefore causes a duplicate, never a loss.
"""

import collections
from collections.abc import Callable, Iterable

from fdn.events.delivery.dedup_windows import NumberRanges
from fdn.events.delivery.wire_format import pack_handled
from fdn.messages.delivery_receipt import Receipt
from fdn.runtime.data.send_options import key_of
from fdn.runtime.links.sessions import Session
from fdn.transports.wire.envelope import Envelope

__all__ = ("ReceiptTracker",)


class _StreamReceipts:
    """The handling state of the messages in one sender's stream.

    Attributes:
        peer: The sender's node id.
        session: The session to the sender; None while the sender is dead or has left.
        pending: The numbers of the messages that are queued or running.
        handled: The handled numbers, kept for the sender's queries.
        handled_unsent: Handled numbers for the next report.
        returned_unsent: Returned numbers for the next report.
    """

    __slots__ = ("handled", "handled_unsent", "peer", "pending", "returned_unsent", "session", "stream")

    def __init__(self, peer: str, stream: int, ranges_max: int) -> None:
        self.peer = peer
        self.stream = stream
        self.session: Session | None = None
        self.pending: set[int] = set()
        self.handled = NumberRanges(ranges_max)
        self.handled_unsent: list[int] = []
        self.returned_unsent: list[int] = []


class ReceiptTracker:
    """Issues receipts, and collects their results for `report`. The handlers' queues bound the open receipts.

    Args:
        streams_max: Number of streams remembered; the least recently used stream is forgotten first.
        ranges_max: Ranges of handled numbers remembered per stream.
        on_report_due: Called when `report` has something to send.
        on_returned: Called with each receipt that is given back.

    Attributes:
        has_other_member: Returns whether another node can take a message, by its kind, subject and group.
    """

    def __init__(
        self,
        streams_max: int,
        ranges_max: int,
        on_report_due: Callable[[], None],
        on_returned: Callable[[Receipt], None],
    ) -> None:
        self.has_other_member: Callable[[int, str, str], bool] = lambda *_: False
        self._streams_max = streams_max
        self._ranges_max = ranges_max
        self._on_report_due = on_report_due
        self._on_returned = on_returned
        # By the sender's node id and the stream id; the least recently used stream is first.
        self._streams: collections.OrderedDict[tuple[str, int], _StreamReceipts] = collections.OrderedDict()
        # the stream of each open receipt; None for a message from this node
        self._open: dict[Receipt, _StreamReceipts | None] = {}
        # an ordered set of the streams that have something to report
        self._changed: dict[_StreamReceipts, None] = {}
        # returned messages that no other node keeps
        self._orphans: list[Receipt] = []

    def issue(self, session: Session, stream: int, envelope: Envelope, group: str, deadline_at: float) -> Receipt:
        """Make the receipt of a message from another node."""
        receipt = Receipt(envelope, group, deadline_at, self._on_end, self.hand_over)
        state = self._open[receipt] = self._state_of(session, stream)
        state.pending.add(envelope.id)
        return receipt

    def issue_local(self, envelope: Envelope, group: str, deadline_at: float) -> Receipt:
        """Make the receipt of a message that this node sends to itself."""
        receipt = Receipt(envelope, group, deadline_at, self._on_end, self.hand_over)
        self._open[receipt] = None
        return receipt

    def discard(self, receipt: Receipt) -> None:
        """Forget the receipt of a message that was not queued."""
        state = self._open.pop(receipt)
        if state is not None:
            state.pending.discard(receipt.envelope.id)

    def open_receipts(self) -> list[Receipt]:
        """Return the open receipts, oldest first."""
        return list(self._open)

    def movable(self) -> list[Receipt]:
        """Return the open receipts that have not begun, oldest first, apart from those behind a run of their key."""
        keys = {it: key_of(it.envelope.meta) for it in self._open}
        running = {(it.group, key) for it, key in keys.items() if it.begun and key is not None}
        return [it for it, key in keys.items() if not it.begun and (it.group, key) not in running]

    def open_in(self, group: str, node: str) -> list[tuple[Receipt, str]]:
        """Return a group's open receipts, oldest first, each with its sender's node id. `node` is this node's id."""
        return [(it, node if state is None else state.peer) for it, state in self._open.items() if it.group == group]

    def hand_over(self, failed: Receipt, is_closed: bool) -> bool:
        """Give back a group's message that awaits its retry, and the waiting messages of its key. Return success.

        Unless its subscription `is_closed`, the message needs another member, because it would come back here.
        """
        if is_closed or self.has_other_member(failed.envelope.kind, failed.envelope.to, failed.group):
            key = key_of(failed.envelope.meta)
            waiting = [it for it in self._open if not it.begun and it.group == failed.group] if key else []
            for receipt in (failed, *(it for it in waiting if key_of(it.envelope.meta) == key)):
                receipt.revoked = True
                receipt.return_to_sender()
        return failed.revoked

    def has_sender(self, receipt: Receipt) -> bool:
        """Whether another node keeps a copy of the message of an open receipt."""
        state = self._open[receipt]
        return state is not None and state.session is not None

    def on_query(self, session: Session, stream: int, numbers: Iterable[int]) -> None:
        """Report again each of these numbers that is not queued or running."""
        state = self._state_of(session, stream)
        for number in numbers:
            if number in state.handled:
                state.handled_unsent.append(number)
            elif number not in state.pending:
                state.returned_unsent.append(number)
        self._changed[state] = None
        self._on_report_due()

    def on_gone(self, node: str, generation: int) -> None:
        """Note that a sender has ended, in all boot generations up to `generation`."""
        for (peer, _), state in self._streams.items():
            if peer == node and state.session and state.session.hello.identity.generation <= generation:
                state.session = None

    def report(self) -> list[Receipt]:
        """Send the HANDLED messages that are due. Returns the returned messages that no other node keeps."""
        changed, self._changed = self._changed, {}
        for state in changed:
            if state.session is not None:
                for envelope in pack_handled(state.stream, state.handled_unsent, sorted(state.returned_unsent)):
                    state.session.reply(envelope)
            state.handled_unsent, state.returned_unsent = [], []
        orphans, self._orphans = self._orphans, []
        return orphans

    def _state_of(self, session: Session, stream: int) -> _StreamReceipts:
        """Return a stream's state, created if needed. Mark it as recently used, and report to `session` from now on."""
        key = (session.peer, stream)
        state = self._streams.get(key)
        if state is None:
            state = self._streams[key] = _StreamReceipts(session.peer, stream, self._ranges_max)
            if len(self._streams) > self._streams_max:
                self._streams.popitem(last=False)
        self._streams.move_to_end(key)
        state.session = session
        return state

    def _on_end(self, receipt: Receipt, handled: bool) -> None:
        """Record the result of a receipt, which calls this when its message is handled or given back."""
        if not handled:
            self._on_returned(receipt)
            if not self.has_sender(receipt):
                self._orphans.append(receipt)
        state = self._open.pop(receipt)
        if state is not None:
            number = receipt.envelope.id
            state.pending.discard(number)
            if handled:
                state.handled.add(number)
            (state.handled_unsent if handled else state.returned_unsent).append(number)
            self._changed[state] = None
        self._on_report_due()
