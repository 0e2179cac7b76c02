"""Reports the acknowledged events that a durable PULL may have left unread.

A PULL confirms nothing, and ZeroMQ reads ahead of its program. So the bridge cannot know which events the program has
read. It knows only which events it has acknowledged while that PULL was connected.
"""

import logging
import shlex
from typing import TypeAlias

from fdn.bridge.sockets import BridgeSocket

__all__ = ("UnreadEvents",)

_log = logging.getLogger(__name__)
_Spans: TypeAlias = dict[str, tuple[int, int]]  # the lowest and the highest sequence number, by stream


def _widen(spans: _Spans, stream: str, first: int, last: int) -> None:
    lowest, highest = spans.get(stream, (first, last))
    spans[stream] = min(lowest, first), max(highest, last)


class UnreadEvents:
    """The stream positions that one socket has acknowledged during each of its connections."""

    def __init__(self, socket: BridgeSocket) -> None:
        self._socket = socket
        self._spans: dict[tuple[int, float], _Spans] = {}  # by descriptor and opening time
        # The events since the last change of the connections. They spare each event a loop over the connections.
        self._recent: _Spans = {}
        self._connections: dict[int, float] = {}
        socket.connections.on_disconnect.append(self._on_disconnect)

    def on_acknowledged(self, stream: str, sequence: int) -> None:
        """Record an event that the stream will not deliver again."""
        if self._connections != self._socket.connections:
            self._distribute()
        _widen(self._recent, stream, sequence, sequence)

    def _distribute(self) -> None:
        """Add the recent events to the connections that were open for them, and then learn the new connections."""
        for spans in self._spans.values():
            for stream, span in self._recent.items():
                _widen(spans, stream, *span)
        self._recent.clear()
        self._connections = dict(self._socket.connections)
        for connection in self._connections.items():
            self._spans.setdefault(connection, {})

    def _on_disconnect(self, descriptor: int, opened_at: float) -> None:
        # The handlers of events that have just become safe run before the report.
        self._socket.loop.call_soon(self._report, (descriptor, opened_at))

    def _report(self, connection: tuple[int, float]) -> None:
        self._distribute()
        # Without a rate limit, because each line has positions of its own.
        for stream, (first, last) in self._spans.pop(connection, {}).items():
            _log.warning(
                "%s: a PULL has left, and its last events may be unread. The bridge has acknowledged them, so they "
                "do not repeat. They are among the sequences %d to %d of the stream %s; read them with "
                "`fdn stream replay %s --from-sequence %d`, and publish the unfinished ones again. "
                "For work that must survive a worker's restart, run tasks in a REP with work=",
                self._socket,
                first,
                last,
                stream,
                shlex.quote(self._socket.options.name),
                first,
            )
