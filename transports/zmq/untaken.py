"""Answers that diallers have not taken yet: bounded in bytes, too.

How many messages may wait for one dialler is a limit of the socket (`Limits.answers_hwm`), and with answers of many MiB
that many would be any amount of memory. libzmq does not tell how much waits; but the system counts what the other end
has acknowledged, so that it is known by a look now and then.
"""

import struct
from typing import Final

from fdn.transports.zmq.unread import tcp_info

__all__ = ("Untaken",)

_ACKED: Final = struct.Struct("=120xQ")  # tcpi_bytes_acked
_KEPT_MAX: Final = 8192


class Untaken:
    """Of one listener.

    Args:
        bytes_max: For each dialler.
    """

    def __init__(self, bytes_max: int) -> None:
        self._max = bytes_max
        self._marks: dict[bytes, tuple[int, int]] = {}  # by routing id: octets sent since, and what was acknowledged

    def admits(self, source: bytes, size: int, descriptor: int | None) -> bool:
        """Whether so many more octets may be sent to this one; then they are taken for sent."""
        if size > self._max or descriptor is None:
            return True
        mark = self._marks.get(source)
        if mark is not None and mark[0] + size <= self._max:
            self._marks[source] = mark[0] + size, mark[1]
            return True
        acked = tcp_info(descriptor, _ACKED)
        if acked is None:
            return True
        waiting = 0 if mark is None else max(0, mark[0] - (acked - mark[1]))
        fits = waiting + size <= self._max
        if len(self._marks) >= _KEPT_MAX:
            self._marks.clear()
        self._marks[source] = waiting + size * fits, acked
        return fits
