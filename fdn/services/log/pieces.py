"""Chunking of log messages above `data.body_bytes_max`. That setting limits one event, and a batch may exceed it."""

from collections.abc import Container, Iterator
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest
from fdn.services.log.messages import MessagePiece
from fdn.transports.errors import LocalProtocolError
from fdn.transports.parcel import Parcel

__all__ = ("PieceJoiner", "pieces_of", "stored_body")

_PIECE_BYTES: Final = 32 * 1024  # fits one frame under any settings, so a link keeps the chunks in order
_PIECES_MAX: Final = 2000  # a link queues 64 MiB


def pieces_of(number: int, encoded: bytes) -> Iterator[MessagePiece]:
    """Yield the chunks of an encoded message.

    Raises:
        ValueError: The message needs too many chunks.
    """
    starts = range(0, len(encoded), _PIECE_BYTES)
    if len(starts) > _PIECES_MAX:
        raise ValueError(f"a stream message of {len(encoded)} bytes exceeds data.body_bytes_max")
    for index, start in enumerate(starts):
        yield MessagePiece(number, index, len(starts), encoded[start : start + _PIECE_BYTES])


class PieceJoiner:
    """Reassembles chunked messages, at most one per sender.

    A gap drops the message, which the protocol then resends.
    """

    def __init__(self) -> None:
        self._incomplete: dict[str, tuple[int, list[bytes]]] = {}

    def add(self, sender: str, piece: MessagePiece) -> bytes | None:
        """Add a chunk, and return the encoded message if the chunk completes it."""
        number, held = self._incomplete.pop(sender, (piece.number, []))
        if number != piece.number or not piece.index:
            held = []
        if not len(held) == piece.index < piece.count <= _PIECES_MAX or len(piece.data) > _PIECE_BYTES:
            return None
        held.append(piece.data)
        if len(held) == piece.count:
            return b"".join(held)
        self._incomplete[sender] = piece.number, held
        return None

    def keep(self, members: Container[str]) -> None:
        """Drop the chunks of all senders except `members`."""
        self._incomplete = {sender: held for sender, held in self._incomplete.items() if sender in members}


def stored_body(body: Any) -> msgspec.Raw:
    """Return a body from `fdn.messages.payloads.encode` as one MessagePack value."""
    if type(body) is msgspec.Raw:
        return body
    try:
        return body.inline() if type(body) is Parcel else msgspec.Raw(msgspec.msgpack.encode(body))
    except LocalProtocolError as error:
        raise BadRequest(f"the payload cannot be read: {error}") from error
