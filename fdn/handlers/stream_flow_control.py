"""Credit-based flow control for one direction of a stream: the sender's window and the receiver's buffer.

Each direction has its own window of items and bytes, so an unread stream blocks no other traffic. The receiver grants
credit as cumulative totals, each time that half a window has been read. Wire format: spec 0001, section 4.6.
"""

import asyncio
import collections
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, Unreachable
from fdn.handlers.worker_tasks import yield_to_loop
from fdn.messages.payloads import wire_size
from fdn.runtime.data.outlets import Outlet
from fdn.transports.parcel import ATTACHED_BYTES_MIN, Body
from fdn.transports.wire.envelope import Envelope, Kind

__all__ = (
    "REPLY_STREAM",
    "REQUEST_STREAM",
    "StreamReceiver",
    "StreamSender",
    "Window",
    "concurrent_read_error",
    "read_window",
)

REPLY_STREAM: Final = "reply"
REQUEST_STREAM: Final = "request"
Window = tuple[int, int]  # items, bytes
# A body is a view into its received batch. Small bodies are copied, or each could keep 64 KiB alive.
_COPIED_BYTES_MAX: Final = 16 * 1024
_ITEMS_PER_PASS_MAX: Final = 256  # items sent without suspending before the sender yields to the loop
_window_decoder = msgspec.msgpack.Decoder(Window)


def read_window(value: object) -> Window | None:
    """Parse a window from a `meta` value or the body of a CREDIT. Return None if the value is no window."""
    if isinstance(value, msgspec.Raw):
        try:
            window: Window = _window_decoder.decode(value)
            return window
        except ValueError, RecursionError:
            return None
    match value:
        case [int(items), int(size)]:
            return items, size
    return None


def concurrent_read_error() -> BadRequest:
    """Return the error for a second concurrent reader."""
    return BadRequest("two tasks read from one stream", hint="read it in one task")


class StreamSender:
    """Sends the items of one direction of a stream, in order.

    Args:
        stream: `REPLY_STREAM` or `REQUEST_STREAM`.
        window: The credit before the first CREDIT. None means no limit.

    Attributes:
        items: The number of items sent.
        meta: The meta of the next ITEM or END, or None.
        failure: The error that ends all sending, or None.
        unsent: The item for which `send` waits, or None.
        sources: The open calls whose reply this sender relays. Only a hedged call has several.
    """

    __slots__ = (
        "_bytes",
        "_bytes_max",
        "_call_id",
        "_items_max",
        "_loop",
        "_outlet",
        "_stops_at",
        "_to",
        "_waiter",
        "_yield_at",
        "failure",
        "has_ended",
        "items",
        "meta",
        "sources",
        "unsent",
    )

    def __init__(
        self, stream: str, call_id: int, outlet: Outlet, window: Window | None, loop: asyncio.AbstractEventLoop
    ) -> None:
        # The `to` of each ITEM and END tells the directions apart. It is empty for the reply stream.
        self._to = REQUEST_STREAM if stream == REQUEST_STREAM else ""
        self._call_id = call_id
        self._outlet = outlet
        self._loop = loop
        # The cumulative totals that the receiver has granted; in effect unlimited without a window.
        self._items_max, self._bytes_max = window or (1 << 63, 1 << 63)
        self._yield_at = _ITEMS_PER_PASS_MAX
        # the item count at which `try_send` refuses, for lack of credit or to yield to the loop
        self._stops_at = min(self._items_max, self._yield_at)
        self.items = self._bytes = 0
        self.meta: dict[int, Any] | None = None
        self._waiter: asyncio.Future[None] | None = None
        self.failure: Exception | None = None
        self.unsent: Any = None
        self.has_ended = False
        self.sources: list[object] = []

    @property
    def outlet(self) -> Outlet:
        return self._outlet

    @property
    def sent(self) -> Window:
        """The totals of the sent items."""
        return self.items, self._bytes

    @property
    def credit(self) -> Window:
        """The totals that the receiver has granted."""
        return self._items_max, self._bytes_max

    def redirect(self, outlet: Outlet) -> None:
        """Send the further items through another outlet, because the receiver has moved."""
        self._outlet = outlet

    def try_send(self, body: Any) -> bool:
        """Send one item if the window and the outlet allow it. Otherwise return False, and the caller uses `send`."""
        if self.items >= self._stops_at or self._bytes >= self._bytes_max or self.failure is not None:
            return False
        if not self._outlet.try_send(item := Envelope(Kind.ITEM, self._to, self._call_id, 0, self.meta, body)):
            return False
        self.meta = None
        self.items += 1
        self._bytes += wire_size(item.body)  # an outlet to a client may have removed type notes
        return True

    async def send(self, body: Any) -> None:
        """Send one item, and wait for credit and for space in the outlet if necessary.

        Raises:
            Unreachable: The receiver is gone.
        """
        self.unsent = body
        while not self.try_send(body):
            if self.failure is not None:
                raise self.failure
            if self.items >= self._items_max or self._bytes >= self._bytes_max:
                await self._wait_window()
            elif self.items >= self._yield_at:
                await yield_to_loop()
            else:
                await self._wait_outlet()
            self._yield_at = self.items + _ITEMS_PER_PASS_MAX
            self._stops_at = min(self._items_max, self._yield_at)
        self.unsent = None

    async def end(self, error: Any = None) -> None:
        """Send the END of the stream.

        Args:
            error: The encoded error that has ended the stream, or None.

        Raises:
            Unreachable: The receiver is gone.
        """
        while not self._outlet.try_send(Envelope(Kind.END, self._to, self._call_id, 0, self.meta, error)):
            if self.failure is not None:
                raise self.failure
            await self._wait_outlet()
        self.has_ended = True

    def grant(self, window: Window) -> None:
        """Apply the cumulative totals of a received CREDIT. A total below the current one is ignored."""
        self._items_max = max(self._items_max, window[0])
        self._bytes_max = max(self._bytes_max, window[1])
        self._stops_at = min(self._items_max, self._yield_at)
        self._wake()

    def fail(self, error: Exception) -> None:
        """Record that the receiver is gone. Current and later sends fail."""
        self.failure = self.failure or error
        self._wake()

    async def _wait_outlet(self) -> None:
        outlet = self._outlet
        try:
            await outlet.wait_capacity()
        except Unreachable:
            if outlet is self._outlet:
                raise

    async def _wait_window(self) -> None:
        waiter = self._waiter = self._loop.create_future()
        try:
            await waiter
        finally:
            self._waiter = None

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class StreamReceiver:
    """Buffers the received items of one direction until they are read: at most one window, plus one item.

    Args:
        window: The items and bytes that may be buffered.
        grant: Sends a CREDIT with the given totals.
        opened: Whether the sender has the first window already. Otherwise `open` grants it.

    Attributes:
        items_received: The total number of received items.
        bytes_received: The total size of the received items.
        ended: Whether no more items will arrive.
        failure: The error that has ended the stream, or None.
        is_single_reply: Whether the reply was a single REPLY, and not a stream.
    """

    __slots__ = (
        "_bytes_granted",
        "_bytes_read",
        "_grant",
        "_grant_at_bytes",
        "_grant_at_items",
        "_items",
        "_items_granted",
        "_items_read",
        "_loop",
        "_window",
        "bytes_received",
        "ended",
        "failure",
        "is_single_reply",
        "items_received",
        "waiter",
    )

    def __init__(
        self, window: Window, grant: Callable[[Window], None], loop: asyncio.AbstractEventLoop, opened: bool = True
    ) -> None:
        self._window = window
        self._grant = grant
        self._loop = loop
        self._items: collections.deque[Body] = collections.deque()
        self._set_granted(*(window if opened else (0, 0)))
        self._items_read = self._bytes_read = 0
        self.items_received = self.bytes_received = 0
        self.ended = False
        self.is_single_reply = False
        self.failure: Exception | None = None
        # The future on which the one reader waits, or None.
        self.waiter: asyncio.Future[None] | None = None

    @property
    def granted(self) -> Window:
        """The totals that the sender has been granted."""
        return self._items_granted, self._bytes_granted

    @property
    def unread(self) -> Sequence[Body]:
        return self._items

    def redirect(self, grant: Callable[[Window], None]) -> None:
        """Send the further credit through another function, because the sender has moved."""
        self._grant = grant

    def open(self) -> None:
        """Grant the first window, if the sender has not got it yet."""
        if not self._items_granted and not self.ended:
            self._set_granted(*self._window)
            self._grant(self._window)

    def put(self, body: Body) -> bool:
        """Buffer a received item. Return False, and drop the item, if it exceeds the granted credit."""
        if self.ended:
            return True  # the item was in transit when the stream ended
        # The sender compares its totals with the credit before each item, without that item's size. So the last item
        # may overshoot the byte credit, and an item larger than the window still passes. This check mirrors the
        # sender's.
        if self.items_received >= self._items_granted:
            return False
        if (
            self.bytes_received >= self._bytes_granted
            and self.bytes_received - self._bytes_granted >= self._reframed_max()
        ):
            return False
        size = len(body)
        self.items_received += 1
        self.bytes_received += size
        self._items.append(body.copy() if size <= _COPIED_BYTES_MAX else body)
        if self.waiter is not None:
            self._wake()
        return True

    def end(self, failure: Exception | None = None, discard: bool = False) -> None:
        """Mark the end of the stream. Only the first call sets `failure`."""
        if discard:
            self._items.clear()
        if not self.ended:
            self.ended, self.failure = True, failure
            self._wake()

    def take(self) -> Body | None:
        """Return the next buffered item, or None. Grant more credit when half a window has been read."""
        if not self._items:
            return None
        body = self._items.popleft()
        self._items_read += 1
        self._bytes_read += len(body)
        if (self._items_read >= self._grant_at_items or self._bytes_read >= self._grant_at_bytes) and not self.ended:
            items, size = self._window
            self._set_granted(self._items_read + items, self._bytes_read + size)
            self._grant((self._items_granted, self._bytes_granted))
        return body

    async def wait(self) -> None:
        """Return when an item is buffered or the stream has ended. Only one task may wait at a time.

        Raises:
            BadRequest: Another task is already waiting.
        """
        if self._items or self.ended:
            return
        if self.waiter is not None:
            raise concurrent_read_error()
        waiter = self.waiter = self._loop.create_future()
        try:
            await waiter
        finally:
            self.waiter = None

    def _reframed_max(self) -> int:
        """Bytes that the sender may not have counted: a transport adds up to 4 when it joins or chunks a large item."""
        return 4 * min(self.items_received, self.bytes_received // ATTACHED_BYTES_MIN)

    def _set_granted(self, items: int, size: int) -> None:
        self._items_granted, self._bytes_granted = items, size
        # The read totals at which more credit is granted. They are computed once per grant, not once per item.
        self._grant_at_items, self._grant_at_bytes = items - self._window[0] // 2, size - self._window[1] // 2

    def _wake(self) -> None:
        if self.waiter is not None and not self.waiter.done():
            self.waiter.set_result(None)
