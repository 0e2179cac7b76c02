"""A byte limit on the replies that diallers have not received yet.

The socket limits only the number of messages that wait for one dialler (`Limits.answers_hwm`). With replies of many
MiB, that allows any amount of memory. libzmq does not report how much waits. The kernel counts the bytes that the peer
has acknowledged, so an occasional check gives the amount. Without that counter, only the socket's limit applies.
"""

from typing import Final

from fdn.transports.zmq.unread_limit import acknowledged_bytes

__all__ = ("ListenerReplyBacklog",)

_KEPT_MAX: Final = 8192


class ListenerReplyBacklog:
    """The bytes of one listener's replies that each dialler has not acknowledged yet.

    Args:
        bytes_max: The limit for each dialler.
    """

    def __init__(self, bytes_max: int) -> None:
        self._max = bytes_max
        # by routing id: the backlog at the last check plus the bytes sent since, and the acknowledged bytes at that
        # check
        self._marks: dict[bytes, tuple[int, int]] = {}

    def admits(self, source: bytes, size: int, descriptor: int | None) -> bool:
        """Return whether `size` more bytes may be sent to the dialler. If so, count them as sent."""
        if descriptor is None:
            return True
        mark = self._marks.get(source)
        if mark is not None and mark[0] + size <= self._max:
            self._marks[source] = mark[0] + size, mark[1]
            return True
        acked = acknowledged_bytes(descriptor)
        if acked is None:
            return True
        waiting = 0 if mark is None else max(0, mark[0] - (acked - mark[1]))
        fits = waiting + size <= self._max or waiting <= self._max < size  # one reply above the limit passes
        if len(self._marks) >= _KEPT_MAX:
            self._marks.clear()
        self._marks[source] = waiting + size * fits, acked
        return fits
