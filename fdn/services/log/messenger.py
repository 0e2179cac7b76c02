"""Carries the messages of a log protocol between members, on the events channel."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.errors import BadRequest, Unreachable
from fdn.messages.failure_log import FailureLog
from fdn.messages.payloads import decode
from fdn.runtime.data.data_plane import Origin, Ticket
from fdn.runtime.membership.view import View
from fdn.services.log.message_chunks import LogMessageAssembler, split_message, stored_body
from fdn.services.log.messages import (
    LogMessageChunk,
)
from fdn.transports.channel import Channel
from fdn.transports.errors import OversizedEnvelope
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.values.entropy import random_bits

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("LogMessenger",)

_CORE: Final = int(Kind.CORE)
_encode = msgspec.msgpack.Encoder().encode


class LogMessenger:
    """Encodes, chunks and sends one protocol's messages, and reassembles and decodes those that arrive.

    Args:
        noun: What messages call one log. The protocol is named `fdn.NOUN`.
        on_message: Gets the sender's node id and each message, also one that this node has sent to itself.

    Attributes:
        boot: Identifies this process in the ids of requests and of chunked messages.
    """

    def __init__(
        self,
        kernel: "Kernel",
        noun: str,
        decoder: "msgspec.msgpack.Decoder[Any]",
        on_message: Callable[[str, msgspec.Struct], None],
    ) -> None:
        self.protocol = f"fdn.{noun}"
        self.boot = random_bits(53)
        self.sent_count = 0
        self._kernel = kernel
        self._loop = kernel.loop
        self._node = kernel.identity.node
        self._decoder = decoder
        self._on_message = on_message
        self._chunks = LogMessageAssembler()
        self._dropped = FailureLog(self._loop, f"%d {noun} message(s) were dropped, the last with %s: %s")

    def send(self, node: str, message: msgspec.Struct) -> None:
        """Send a message on the events channel, in chunks if it is too large. It may be lost."""
        self.sent_count += 1
        if node == self._node:
            self._loop.call_soon(self._on_message, node, message)
            return
        encoded = _encode(message)
        # The envelope has no id, deadline or meta. `send_exempt` needs no credit, and never waits.
        envelope = Envelope(_CORE, self.protocol, 0, 0, None, msgspec.Raw(encoded))
        try:
            self._kernel.data.links.link(node, Channel.EVENTS).send_exempt(envelope)
        except Unreachable:
            pass  # the sender of each request retries it
        except OversizedEnvelope as oversized:
            try:
                for chunk in split_message(self.boot + self.sent_count, encoded):
                    self.send(node, chunk)
            except ValueError as error:
                hint = f"store smaller events; the link takes {oversized.limit} bytes at once"
                if len(encoded) > self._kernel.settings.data.body_bytes_max:
                    hint += ", so you can also raise data.body_bytes_max on every node"
                self._dropped.report(node, BadRequest(str(error), hint=hint))

    def on_envelope(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Decode a member's envelope, and pass on each message that is complete."""
        if origin.is_client:
            return
        try:
            message = decode(stored_body(envelope.body).copy(), self._decoder)
            if isinstance(message, LogMessageChunk) and (whole := self._chunks.add(origin.peer, message)):
                message = decode(msgspec.Raw(whole), self._decoder)
        except BadRequest as error:
            self._dropped.report(origin.peer, error)
        else:
            self._on_message(origin.peer, message)

    def on_view(self, view: View) -> None:
        """Forget the incomplete messages of nodes that are no members."""
        self._chunks.retain(view.members)
