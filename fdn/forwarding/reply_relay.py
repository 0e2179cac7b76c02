"""Relays the reply of an open call to the original caller, without decoding it."""

from collections.abc import Callable
from typing import Any

from fdn.calls.stream_calls import OpenCall
from fdn.errors import Error
from fdn.handlers.jobs import STREAMED
from fdn.handlers.stream_flow_control import StreamSender
from fdn.transports.wire.envelope import MetaKey

__all__ = ("relay",)


async def relay(
    call: OpenCall,
    sender: StreamSender,
    timeout_s: float,
    error_body: Callable[[BaseException], Any],
    address_of: Callable[[str], str] | None = None,
    is_stream: bool = False,
) -> object:
    """Relay a streamed reply through `sender`, or return a single reply for the caller to send.

    Args:
        call: The call to the callee. It is always closed afterwards.
        sender: Sends the items of a streamed reply to the original caller.
        timeout_s: The longest wait for each item. The call's deadline also applies.
        error_body: Encodes an error that ends a stream after its first item.
        address_of: If it is given, `sender.meta` gets the address of the instance that serves the call.
        is_stream: Whether the original caller reads a stream, whose timeout tells of a wait for a slot.

    Returns:
        The body of a single reply, or `STREAMED`, also if the call has moved to another node.

    Raises:
        Error: The handler raised it before the first item.
        DeadlineExceeded: Neither a reply nor a first item arrived in time.
    """
    sender.sources.append(call)  # a move takes the call over, until its last frame is about to leave
    try:
        try:
            body = await call.next_body(timeout_s)
            if address_of is not None:
                sender.meta = {int(MetaKey.INSTANCE): address_of(call.instance)}
            if call.received.is_single_reply:
                return body
            while body is not None:
                if not sender.try_send(body):
                    await sender.send(body)
                body = await call.next_body(timeout_s)
        except TimeoutError as late:
            if isinstance(late, Error):
                raise
            is_first_item = is_stream and not sender.items
            raise (await call.time_out_first(timeout_s) if is_first_item else call.time_out(timeout_s)) from None
        finally:
            sender.sources.remove(call)
    except Error as error:
        if call.has_moved:
            return STREAMED
        if not sender.items:
            raise
        await sender.end(error_body(error))
    else:
        await sender.end()
    finally:
        call.close()
    return STREAMED
