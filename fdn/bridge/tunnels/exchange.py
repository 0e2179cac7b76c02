"""Tells from a connection's bytes whether a request awaits its reply. Pure.

Only the ZMTP handshake (ZeroMQ RFC 37) is parsed, because it names the socket types. Where the types leave the roles
open, as for a DEALER or under CURVE, the program that sends the first message is the requester. If that message
lacks the empty first frame of a request, and gets no reply soon, the connection is one-way until a reply comes.
"""

import math
import re
from collections.abc import Callable
from typing import Final

__all__ = ("GREETING_BYTES", "SIGNATURE", "Exchange")

SIGNATURE: Final = b"\xff"  # the first byte of a ZMTP greeting
_SENDERS: Final = (b"PUSH", b"PUB", b"XPUB")
GREETING_BYTES: Final = 64
_HANDSHAKE_BYTES_MAX: Final = 4096
_LONG: Final = 2  # flags of a frame
_COMMAND: Final = 4
_SOCKET_TYPE: Final = re.compile(rb"\x0bSocket-Type\0\0\0.(REQ|REP|PUSH|PULL|X?PUB|X?SUB)")
_DELIMITER: Final = re.compile(rb"\x01\0|[\0\x01]\x21\x07MESSAGE")  # an empty frame, plain or under CURVE
_FIRST_REPLY_S: Final = 2.0
_HEARTBEATS: Final = re.compile(rb"(?:\x04\x07\x04PING..|\x04\x05\x04PONG)+", re.DOTALL)


class Exchange:
    """The turns of two programs. Each is identified by `is_local`.

    Attributes:
        local_type: The type of the local program's socket if that type fixes its role, or empty.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self.local_type = b""
        self._now = now
        self._one_way_from = math.inf  # finite while the first message may be no request, and has no reply
        self._handshakes = {True: b"", False: b""}  # of each program that has sent no message yet
        self._requester: bool | None = None
        self._last_sender: bool | None = None
        self._request_chunks = 0
        self._is_one_way = False
        self._has_replies = False

    @property
    def seems_one_way(self) -> bool:
        """Whether only the lack of a reply marks the connection as one-way."""
        return self._now() >= self._one_way_from

    @property
    def initiator(self) -> bool | None:
        """The `is_local` of the requester or the one-way sender, or None while the roles are open."""
        return self._requester

    @property
    def is_local_requester(self) -> bool:
        """Whether the local program initiates the traffic, and may expect replies."""
        return self._requester is True and not self.is_local_sender

    @property
    def is_local_sender(self) -> bool:
        """Whether the local program sends, and gets no replies."""
        return self.local_type in _SENDERS or (self.seems_one_way and self._requester is True)

    @property
    def is_local_receiver(self) -> bool:
        """Whether the local program is a PULL or SUB."""
        return self._is_one_way and self._requester is False

    @property
    def may_await_reply(self) -> bool:
        """Whether the requester has sent the last message."""
        is_one_way = self._is_one_way or self.seems_one_way
        return not is_one_way and self._last_sender is not None and self._last_sender == self._requester

    @property
    def awaits_reply(self) -> bool:
        """Whether the requester has sent the last message, and that message is known to be a request."""
        is_first_request = self._request_chunks == 1 and self._one_way_from == math.inf
        return self.may_await_reply and (self._has_replies or is_first_request)

    def on_bytes(self, chunk: bytes | memoryview, *, is_local: bool) -> None:
        """Note the next bytes of a program."""
        if _HEARTBEATS.fullmatch(chunk):
            return
        if is_local in self._handshakes and self._is_handshake(chunk, is_local):
            return
        self._last_sender = is_local
        if self._requester is None:
            self._requester = is_local
        if self._requester == is_local:
            self._request_chunks += 1
        else:
            self._has_replies = True
            self._one_way_from = math.inf

    def _is_handshake(self, chunk: bytes | memoryview, is_local: bool) -> bool:
        """Read a further part of a handshake. Return False once a message follows it."""
        start = self._handshakes.pop(is_local) + chunk[:_HANDSHAKE_BYTES_MAX]
        if not start.startswith(SIGNATURE):
            return False
        offset = GREETING_BYTES
        while offset < len(start) and start[offset] & _COMMAND:
            body_at = offset + (9 if start[offset] & _LONG else 2)
            offset = body_at + int.from_bytes(start[offset + 1 : body_at])
        if found := _SOCKET_TYPE.search(start[:offset]):
            self._has_replies = found[1] in (b"REQ", b"REP")
            self._is_one_way = not self._has_replies
            self._requester = is_local == (found[1] in (b"REQ", *_SENDERS))
            if is_local:
                self.local_type = found[1]
        if offset < len(start) or len(start) >= _HANDSHAKE_BYTES_MAX:
            if self._requester is None and not _DELIMITER.match(start[offset:]):
                self._one_way_from = self._now() + _FIRST_REPLY_S
            return False
        self._handshakes[is_local] = start
        return True
