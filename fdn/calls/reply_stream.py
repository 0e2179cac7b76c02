"""`Stream`: the caller's iterator over a streamed reply. It sends the call when it is first read or entered."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final, Generic, TypeVar

import msgspec

from fdn.calls.stream_calls import OpenCall
from fdn.errors import BadRequest, Cancelled, Error
from fdn.handlers.stream_flow_control import concurrent_read_error
from fdn.handlers.worker_tasks import yield_to_loop
from fdn.messages.payloads import DECODE_ERRORS, open_parcel, validation_error
from fdn.transports.parcel import Body, Parcel

if TYPE_CHECKING:
    from fdn.client.call_attempts import CallAttempts

__all__ = ("Stream",)

T = TypeVar("T")
_ITEMS_PER_PASS_MAX: Final = 256  # items read without suspending before the reader yields to the loop


class Stream(Generic[T]):
    """A streamed reply from `node.stream`. Read it from one task.

    ```python
    async for n in node.stream("math.countdown", 3, returns=int):
        ...
    ```

    Items arrive in order, without gaps or duplicates. A lost item ends the stream with an error. Flow control limits
    the handler's lead to `calls.stream_window_items` and `calls.stream_window_bytes`.

    `async with` and `aclose` close the remote generator at once. Otherwise garbage collection closes it. An error or a
    cancelled read also ends the stream.

    Attributes:
        target: The called name.
    """

    def __init__(
        self,
        target: str,
        opener: Callable[[], Awaitable[OpenCall]],
        decoder: "msgspec.msgpack.Decoder[T]",
        *,
        timeout_s: float,
        first_timeout_s: float,
        attempts: "CallAttempts | None",
        loop: asyncio.AbstractEventLoop,
        tried: list[str],
        has_other: Callable[[Error], bool],
        address_of: Callable[[str], str],
    ) -> None:
        self.target = target
        self._opener = opener
        # the instances that have refused the call before it began; `opener` avoids them
        self._tried = tried
        self._has_other = has_other  # whether the error is a refusal of the arguments, and an untried one remains
        self._address_of = address_of
        self._decoder = decoder
        self._decode = decoder.decode
        self._timeout_s = timeout_s
        self._first_timeout_s = first_timeout_s
        self._attempts = attempts  # None without `wait=` and `retry=`
        self._is_entered_unread = False
        self._loop = loop
        self._call: OpenCall | None = None
        self._opening = self._closed = False
        self._is_cut_short = False  # whether a failed read has closed the call before its end
        self._reads = 0

    def __repr__(self) -> str:
        return f"<stream {self.target!r}{' closed' * self._closed}>"

    @property
    def instance(self) -> str:
        """The instance that serves the stream, for `TARGET@INSTANCE`. It is empty before the first item."""
        call = self._call
        has_replied = call is not None and (call.received.items_received or call.received.ended)
        return self._address_of(call.instance) if call is not None and has_replied else ""

    async def __aenter__(self) -> "Stream[T]":
        """Send the call. An error before the first item is raised here if it is known by then.

        Raises:
            BadRequest: The stream has been closed.
            Error: As `Node.call` raises.
        """
        if self._closed:
            raise BadRequest(f"this stream of {self.target} has been closed", hint="begin it again")
        if self._call is None:
            await self._open()
            self._is_entered_unread = True
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.aclose()

    def __aiter__(self) -> "Stream[T]":
        return self

    async def __anext__(self) -> T:
        """Return the next item.

        Raises:
            DeadlineExceeded: No item arrived within `timeout` or `first_timeout`, or the scope's deadline has passed.
            BadRequest: The item does not match the expected type, or another task is reading.
            Error: As the handler raised it, after all items that it had yielded.
        """
        call = self._call
        if call is None:
            call = await self._open()
        self._reads += 1
        if self._reads >= _ITEMS_PER_PASS_MAX:  # yield before taking an item, so that a cancellation here loses none
            self._reads = 0
            await yield_to_loop()
        body = call.received.take()
        if body is None:
            self._reads = 0
            body = await (self._wait(call) if call.received.items_received else self._wait_first(call))
            call = self._call or call
        try:
            return self._decode(body) if type(body) is not Parcel else open_parcel(body, self._decoder)
        except DECODE_ERRORS as invalid:
            call.close()
            self._is_cut_short = True
            raise validation_error(invalid) from invalid

    async def aclose(self) -> None:
        """Close the stream, and wait for the cleanup of its request stream. Repeated calls are harmless."""
        self._closed = True
        if self._attempts is not None:
            self._attempts.abandon()
        if self._call is not None:
            self._call.close()
            await self._call.wait_closed()

    def __del__(self) -> None:
        call = self._call
        if call is not None and not call.received.ended:
            with contextlib.suppress(RuntimeError):  # the loop is closed, and so is the node
                self._loop.call_soon_threadsafe(call.close)

    async def _open(self) -> OpenCall:
        if self._closed:
            raise StopAsyncIteration
        if self._opening:
            raise concurrent_read_error()
        self._opening = True
        try:
            call = self._call = await self._opener()
        finally:
            self._opening = False
        if self._closed:  # closed while it was opening
            call.close()
        return call

    def _may_fail_over(self, call: OpenCall, error: Error) -> bool:
        """Note an instance that has not begun the call. Return whether another instance may run it."""
        if call.received.items_received or call.sender is not None or call.instance in self._tried:
            return False
        self._tried.append(call.instance)
        return bool(error.facts.get("not_begun") and error.node == call.node) or self._has_other(error)

    async def _wait_first(self, call: OpenCall) -> Body:
        """Wait for the first item. Reopen the call if its instance has not begun it, or if `_attempts` allows it."""
        attempts = self._attempts
        try:
            if attempts is not None and self._is_entered_unread:
                attempts.begin()  # the time between `async with` and the first read does not count
            while True:
                try:
                    return await self._wait(call)
                except Error as error:
                    if not self._may_fail_over(call, error):
                        if attempts is None or call.received.items_received or call.sender is not None:
                            raise
                        await attempts.pause_after(error)
                call = await self._open()
        finally:
            if attempts is not None:
                attempts.abandon()

    async def _wait(self, call: OpenCall) -> Body:
        """Wait for the next item of one call."""
        is_first = not call.received.items_received
        timeout_s = self._first_timeout_s if is_first else self._timeout_s
        if self._is_cut_short and not self._closed and is_first:
            raise self._aborted_error()
        try:
            body = await call.next_body(self._attempts.left_s() if is_first and self._attempts else timeout_s)
        except TimeoutError as late:
            # An fdn error that is also a `TimeoutError` has ended the stream; it is not this read's timeout.
            if isinstance(late, Error):
                raise
            self._is_cut_short = True
            raise (await call.time_out_first(timeout_s) if is_first else call.time_out(timeout_s)) from None
        except asyncio.CancelledError:
            call.close()
            self._is_cut_short = True
            raise
        if body is None:
            if self._is_cut_short and not self._closed:
                raise self._aborted_error()
            raise StopAsyncIteration
        return body

    def _aborted_error(self) -> Cancelled:
        return Cancelled(f"an earlier read has aborted the stream of {self.target}", hint="begin it again")
