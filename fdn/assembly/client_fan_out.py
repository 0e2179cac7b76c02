"""A node's side of a client's `call_all`: a CALL to `TARGET@*`, whose reply is a stream of two items for each instance.

Wire format: spec 0001, section 4.7. `fdn.client.call_all` reads the stream.
This node runs the call, so it does not move to the client's next node in a drain.
"""

import asyncio
from typing import Any

import msgspec

from fdn.assembly.fan_out import FanOut
from fdn.assembly.kernel import Kernel
from fdn.errors import BadRequest, Error, to_wire, without_values
from fdn.handlers.stream_flow_control import StreamSender
from fdn.messages.payloads import encode
from fdn.messages.preferred_client import EVERY_INSTANCE
from fdn.runtime.data.send_options import options_from_wire, reply_ms_of
from fdn.runtime.links.sessions import Session
from fdn.transports.wire.envelope import Envelope
from fdn.values.type_notes import NOTES

__all__ = ("call_all_for_client",)

_raw = msgspec.msgpack.Decoder(msgspec.Raw)


async def call_all_for_client(
    kernel: Kernel, session: Session, envelope: Envelope, sender: StreamSender, timeout_s: float
) -> None:
    """Call every instance, and stream the results to the client.

    Raises:
        Error: As `FanOut.run` raises it, before the first item.
    """
    is_plain = session.is_client_without(NOTES)
    if reply_ms := reply_ms_of(envelope.meta):
        timeout_s = min(timeout_s, reply_ms / 1000)
    options = options_from_wire(envelope.meta)
    sending = asyncio.Lock()  # keeps the two items of an instance together

    async def call(target: str, left_s: float) -> Any:
        return await kernel.caller.call(target, envelope.body, left_s, _raw, None)

    async def report(name: str, result: Any) -> None:
        error = result if isinstance(result, Error) else None
        async with sending:
            if error is None:
                try:
                    await sender.send(result)
                except BadRequest as unreadable:
                    error = unreadable
            if error is not None:
                await sender.send(None)
            body = None if error is None else to_wire(error, node=kernel.identity.node)
            await sender.send(encode([name, body and (without_values(body) if is_plain else body)]))

    target = envelope.to.removesuffix(EVERY_INSTANCE)
    await FanOut(kernel, target, None if options is None else options.match, timeout_s, call, report).run()
    await sender.end()
