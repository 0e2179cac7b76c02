"""Chunking of log messages that a link does not take whole.

`data.body_bytes_max` limits one event, and a batch of events may exceed it.
"""

from collections.abc import Container, Iterator
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest
from fdn.services.log.messages import LogMessageChunk
from fdn.transports.errors import LocalProtocolError
from fdn.transports.parcel import Parcel

__all__ = ("LogMessageAssembler", "split_message", "stored_body")

_CHUNK_BYTES: Final = 32 * 1024  # fits one frame under any settings, so a link keeps the chunks in order
_CHUNKS_MAX: Final = 2000  # a link queues 64 MiB


def split_message(number: int, encoded: bytes) -> Iterator[LogMessageChunk]:
    """Yield the chunks of an encoded message.

    Raises:
        ValueError: The message needs too many chunks.
    """
    starts = range(0, len(encoded), _CHUNK_BYTES)
    if len(starts) > _CHUNKS_MAX:
        raise ValueError(
            f"a log message of {len(encoded)} bytes exceeds {_CHUNKS_MAX * _CHUNK_BYTES}, "
            "the fixed limit for splitting a message that its link does not take whole"
        )
    for index, start in enumerate(starts):
        yield LogMessageChunk(number, index, len(starts), encoded[start : start + _CHUNK_BYTES])


class LogMessageAssembler:
    """Reassembles chunked messages, at most one per sender.

    A gap drops the message, which the protocol then resends.
    """

    def __init__(self) -> None:
        self._incomplete: dict[str, tuple[int, list[bytes]]] = {}

    def add(self, sender: str, chunk: LogMessageChunk) -> bytes | None:
        """Add a chunk, and return the encoded message if the chunk completes it."""
        number, received = self._incomplete.pop(sender, (chunk.number, []))
        if number != chunk.number or not chunk.index:
            received = []
        # Drop the message unless this is the next chunk, and its count and size are within the limits.
        if not len(received) == chunk.index < chunk.count <= _CHUNKS_MAX or len(chunk.data) > _CHUNK_BYTES:
            return None
        received.append(chunk.data)
        if len(received) == chunk.count:
            return b"".join(received)
        self._incomplete[sender] = chunk.number, received
        return None

    def retain(self, members: Container[str]) -> None:
        """Drop the chunks of all senders except `members`."""
        self._incomplete = {sender: received for sender, received in self._incomplete.items() if sender in members}


def stored_body(body: Any) -> msgspec.Raw:
    """Return a body from `fdn.messages.payloads.encode` as one MessagePack value."""
    if type(body) is msgspec.Raw:
        return body
    try:
        return body.inline() if type(body) is Parcel else msgspec.Raw(msgspec.msgpack.encode(body))
    except LocalProtocolError as error:
        raise BadRequest(f"the payload cannot be read: {error}") from error
