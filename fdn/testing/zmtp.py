"""A passive parser of ZMTP, ZeroMQ's wire protocol, that finds the boundaries of commands and messages.

The fault proxy uses it so that it never drops half a message. The parser decrypts nothing and changes nothing: its
segments, concatenated, are exactly the input. It knows ZMTP 3.0 and 3.1 (rfc.zeromq.org/spec/23 and 37), and reports
any other data as opaque.
"""

import enum
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

__all__ = ("ZmtpSegment", "ZmtpSegmentKind", "ZmtpStream", "frames_of")

_GREETING_BYTES: Final = 64
_MECHANISM: Final = slice(12, 32)
_MAJOR_AT: Final = 10
_MORE, _LONG, _COMMAND = 0x01, 0x02, 0x04
_RESERVED: Final = 0xFF ^ (_MORE | _LONG | _COMMAND)


class ZmtpSegmentKind(enum.Enum):
    """The element of the protocol to which a segment belongs."""

    GREETING = "greeting"
    COMMAND = "command"  # READY, PING, PONG, ...
    MESSAGE = "message"  # what the application sent: one or more frames
    OPAQUE = "opaque"  # not ZMTP 3, or malformed; applies to the whole rest of the stream


@dataclass(frozen=True, slots=True)
class ZmtpSegment:
    """Consecutive bytes of one greeting, command or message.

    Attributes:
        kind: The element to which the bytes belong.
        data: The bytes, including frame headers.
        first: Whether the element begins in this segment.
        last: Whether the element ends in this segment.
    """

    kind: ZmtpSegmentKind
    data: bytes
    first: bool
    last: bool


class ZmtpStream:
    """An incremental parser for one direction of one connection.

    It buffers at most one frame header, so a long message is emitted in segments as it arrives.

    Attributes:
        mechanism: The security mechanism that the greeting named (`NULL`, `CURVE`); empty before the greeting.
    """

    def __init__(self) -> None:
        self.mechanism = ""
        self._greeting = bytearray()
        self._is_opaque = False
        self._header = bytearray()  # the incomplete header of the next frame
        self._body_bytes_left = 0  # the bytes of the current frame's body that have not arrived yet
        self._flags = 0
        self._in_message = False  # a message has begun, and more frames of it follow

    def feed(self, data: bytes) -> list[ZmtpSegment]:
        """Parse received bytes, and return them as segments."""
        segments: list[ZmtpSegment] = []
        at = 0
        while at < len(data):
            if self._is_opaque:
                segments.append(ZmtpSegment(ZmtpSegmentKind.OPAQUE, data[at:], False, False))
                break
            if len(self._greeting) < _GREETING_BYTES:
                at = self._parse_greeting(data, at, segments)
            elif self._body_bytes_left:
                end = min(len(data), at + self._body_bytes_left)
                self._body_bytes_left -= end - at
                segments.append(self._segment(data[at:end], False))
                at = end
            else:
                at = self._begin_frame(data, at, segments)
        return segments

    def _parse_greeting(self, data: bytes, at: int, segments: list[ZmtpSegment]) -> int:
        """Parse greeting bytes from the offset `at`, and return the next offset.

        A partial greeting is emitted at once, because a peer waits for a reply to its first part.
        """
        begun = len(self._greeting)
        end = min(len(data), at + _GREETING_BYTES - begun)
        self._greeting += data[at:end]
        held = self._greeting
        # a ZMTP greeting begins with 0xFF, eight bytes of padding and 0x7F; the major version follows
        wrong = held[0] != 0xFF or (len(held) >= _MAJOR_AT and held[_MAJOR_AT - 1] != 0x7F)
        self._is_opaque = wrong or (len(held) > _MAJOR_AT and held[_MAJOR_AT] < 3)
        whole = len(held) == _GREETING_BYTES
        if self._is_opaque:
            segments.append(ZmtpSegment(ZmtpSegmentKind.OPAQUE, data[at:end], False, False))
            return end
        if whole:
            self.mechanism = bytes(held[_MECHANISM]).rstrip(b"\0").decode("ascii", "replace")
        segments.append(ZmtpSegment(ZmtpSegmentKind.GREETING, data[at:end], begun == 0, whole))
        return end

    def _begin_frame(self, data: bytes, at: int, segments: list[ZmtpSegment]) -> int:
        """Parse a frame header and the available part of its body, and return the next offset."""
        header = self._header
        flags = header[0] if header else data[at]
        size = 9 if flags & _LONG else 2
        taken = min(size - len(header), len(data) - at)
        header += data[at : at + taken]
        at += taken
        if flags & _RESERVED or (flags & _COMMAND and flags & _MORE):
            self._is_opaque = True
            segments.append(ZmtpSegment(ZmtpSegmentKind.OPAQUE, bytes(header), False, False))
            header.clear()
            return at
        if len(header) < size:
            return at
        self._flags = flags
        self._body_bytes_left = int.from_bytes(header[1:], "big")
        end = min(len(data), at + self._body_bytes_left)
        self._body_bytes_left -= end - at
        segments.append(self._segment(bytes(header) + data[at:end], True))
        header.clear()
        return end

    def _segment(self, data: bytes, begins_frame: bool) -> ZmtpSegment:
        ends_frame = not self._body_bytes_left
        if self._flags & _COMMAND:
            return ZmtpSegment(ZmtpSegmentKind.COMMAND, data, begins_frame, ends_frame)
        first = begins_frame and not self._in_message
        last = ends_frame and not self._flags & _MORE
        self._in_message = not last
        return ZmtpSegment(ZmtpSegmentKind.MESSAGE, data, first, last)


def frames_of(message: Sequence[ZmtpSegment]) -> list[bytes]:
    """Return the frames of one complete message, without their headers."""
    data = b"".join(segment.data for segment in message)
    frames = []
    at = 0
    while at < len(data):
        begin = at + (9 if data[at] & _LONG else 2)
        at = begin + int.from_bytes(data[at + 1 : begin], "big")
        frames.append(data[begin:at])
    return frames
