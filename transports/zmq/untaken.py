"""A byte limit on the answers that diallers have not received yet.

The socket limits only the number of messages that wait for one dialler (`Limits.answers_hwm`). With answers of many
MiB, that allows any amount of memory. libzmq does not report how much waits. The kernel counts the octets that the peer
has acknowledged, so an occasional check gives the amount.
"""

import struct
from typing import Final

from fdn.transports.zmq.unread import tcp_info

__all__ = ("Untaken",)

_ACKED: Final = struct.Struct("=120xQ")  # tcpi_bytes_acked
_KEPT_MAX: Final = 8192


class Untaken:
    """The unreceived answers of one listener.

    Args:
        bytes_max: The limit for each dialler.
    """

    def __init__(self, bytes_max: int) -> None:
        self._max = bytes_max
        self._marks: dict[bytes, tuple[int, int]] = {}  # by routing id: octets sent since, and what was acknowledged

    def admits(self, source: bytes, size: int, descriptor: int | None) -> bool:
        """Return whether this many more octets may be sent to the dialler. If so, count them as sent."""
        if descriptor is None:
            return True
        mark = self._marks.get(source)
        if mark is not None and mark[0] + size <= self._max:
            self._marks[source] = mark[0] + size, mark[1]
            return True
        acked = tcp_info(descriptor, _ACKED)
        if acked is None:
            return True
        waiting = 0 if mark is None else max(0, mark[0] - (acked - mark[1]))
        fits = waiting + size <= self._max or waiting <= self._max < size  # one larger answer passes
        if len(self._marks) >= _KEPT_MAX:
            self._marks.clear()
        self._marks[source] = waiting + size * fits, acked
        return fits
