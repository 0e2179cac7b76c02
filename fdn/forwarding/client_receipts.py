"""Receipts of the at-least-once events that a node has forwarded to one subscription of a client.

The node keeps each `Receipt` open until the client reports the event in a cumulative HANDLED message. If the
subscription ends first, the events are given back, so that another member of the queue group gets them.
"""

import asyncio
import collections

import msgspec

from fdn.errors import Overloaded
from fdn.messages.delivery_receipt import Receipt
from fdn.messages.failure_log import FailureLog
from fdn.settings import DeliverySettings

__all__ = ("ClientReceipts",)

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
