"""Receipts of the at-least-once events that a node has forwarded to one subscription of a client.

The node keeps each `Receipt` open until the client reports the event in a cumulative HANDLED message. If the
subscription ends first, the events are given back, so that another member of the queue group gets them.

Outside a queue group no other subscriber can take an event over, so its receipt ends with the client's next
flow-control mark. That needs no report from the client.
"""

import asyncio
import collections
from typing import Final

import msgspec

from fdn.errors import Overloaded
from fdn.forwarding.client_window import ClientWindow
from fdn.messages.delivery_receipt import Receipt
from fdn.messages.failure_log import FailureLog
from fdn.scopes.background import cancel
from fdn.settings import DeliverySettings

__all__ = ("ClientReceipts", "PlainReceipts")

_MARK_S: Final = 0.05  # the events of this time share one mark
_decode_number = msgspec.msgpack.Decoder(int).decode


class ClientReceipts:
    """The open receipts of one client subscription, numbered from 1.

    `delivery.unhandled_max` and `delivery.unhandled_bytes_max` bound them. Beyond a limit, the oldest event counts as
    handled, and cannot be redelivered.
    """

    def __init__(self, client: str, settings: DeliverySettings, loop: asyncio.AbstractEventLoop) -> None:
        self._client = client
        self._settings = settings
        self._receipts: collections.deque[Receipt] = collections.deque()
        # the number of the last event whose receipt has ended, and the bytes of the open events
        self._ended = self._size = 0
        self._log = FailureLog(loop, "%d event(s) for client %s cannot be redelivered: %s")

    def add(self, receipt: Receipt) -> int:
        """Hold a receipt, and return the number of its event."""
        self._receipts.append(receipt)
        self._size += len(receipt.envelope.body)
        while len(self._receipts) > self._settings.unhandled_max or self._size > self._settings.unhandled_bytes_max:
            self._pop().handled()
            hint = "add subscribers, or raise delivery.unhandled_max and delivery.unhandled_bytes_max"
            self._log.report(self._client, Overloaded("the client has too many unhandled events", hint=hint))
        return self._ended + len(self._receipts)

    def on_handled(self, body: msgspec.Raw) -> None:
        """Mark the events up to the number in the body of a HANDLED as handled. A malformed body is ignored."""
        try:
            upto = _decode_number(body)
        except ValueError, TypeError:
            return
        while self._receipts and self._ended < upto:
            self._pop().handled()

    def give_back(self) -> None:
        """Give all unhandled events back for redelivery, because the subscription has ended."""
        while self._receipts:
            self._pop().give_back()

    def _pop(self) -> Receipt:
        receipt = self._receipts.popleft()
        self._ended += 1
        self._size -= len(receipt.envelope.body)
        return receipt


class PlainReceipts:
    """The open receipts of a client's subscription without a queue group. The client's window bounds them."""

    def __init__(self, window: ClientWindow, loop: asyncio.AbstractEventLoop) -> None:
        self._window = window
        self._loop = loop
        self._open: collections.deque[tuple[int, Receipt]] = collections.deque()  # each after its event's number
        self._timer: asyncio.TimerHandle | None = None
        window.on_passed = self._on_passed

    def add(self, receipt: Receipt) -> None:
        """Hold the receipt of the event that is sent next."""
        self._open.append((self._window.sent_messages + 1, receipt))

    def on_refused(self) -> None:
        """End the newest receipt, because its event cannot be sent."""
        self._open.pop()[1].handled()

    def request_mark(self) -> None:
        """Have the client confirm the sent events soon."""
        if self._open and self._timer is None:
            self._timer = self._loop.call_later(_MARK_S, self._mark)

    def receipts(self) -> list[Receipt]:
        return [receipt for _, receipt in self._open]

    def close(self) -> None:
        """End all receipts, because the subscription has ended."""
        cancel(self._timer)
        while self._open:
            self._open.popleft()[1].handled()

    def _mark(self) -> None:
        self._timer = None
        self._window.mark_unless_awaited()

    def _on_passed(self, events: int) -> None:
        while self._open and self._open[0][0] <= events:
            self._open.popleft()[1].handled()
        self.request_mark()
