"""Helps to bound the bytes in libzmq's queues, whose high-water marks count only messages.

The bridge cannot adapt a high-water mark to the size of the messages. In libzmq 4.3.5, changing it on a socket with
connections can block a connection for ever, or crash the I/O thread. So the bridge receives with a low mark and a
`ReadAhead` buffer, and counts unsent bytes with `FrameReleases`.
"""

import asyncio
import collections
import contextlib
import weakref
from collections.abc import Callable
from typing import Any, Final

import zmq

__all__ = ("FRAME_BYTES", "LARGE_BYTES", "FrameReleases", "ReadAhead")

LARGE_BYTES: Final = 256 * 1024  # larger messages are counted in bytes; `limit` bounds the memory of smaller ones
FRAME_BYTES: Final = 64  # the overhead of one frame
_NOW: Final = int(zmq.DONTWAIT)


class ReadAhead:
    """A buffer of the messages that a busy bridge has read early from a socket with a low high-water mark.

    It keeps as many small messages as ZeroMQ's usual mark would, and only as many large messages as fit its byte limit.
    """

    def __init__(self, recv: Callable[[int, bool], Any]) -> None:
        self._recv = recv
        self.frames: collections.deque[zmq.Frame] = collections.deque()
        self._count = self._bytes = 0

    def fill(self, count_max: int, bytes_max: int) -> bool:
        """Read whole messages up to these limits. Return whether there was one."""
        count = self._count
        with contextlib.suppress(zmq.Again):
            is_partial = False
            while is_partial or (self._count < count_max and self._bytes < bytes_max):
                self.frames.append(frame := self._recv(_NOW, False))
                is_partial = frame.more
                self._count += not is_partial
                self._bytes += len(frame) + FRAME_BYTES
        return self._count > count

    def recv(self, flags: int, copy: bool) -> zmq.Frame:
        """Take the oldest frame, as a socket's `recv` does. There must be one."""
        frame = self.frames.popleft()
        self._count -= not frame.more
        self._bytes -= len(frame) + FRAME_BYTES
        return frame


class FrameReleases:
    """Notifies the event loop when libzmq has written or discarded a frame that refers to a `memoryview`.

    Args:
        on_released: Runs once for many releases, after their own callbacks.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, on_released: Callable[[], None]) -> None:
        self._loop = loop
        self._on_released = on_released
        self._due: collections.deque[Callable[[], None]] = collections.deque()
        self._is_woken = False

    def watch(self, memory: memoryview, callback: Callable[[], None]) -> None:
        """Call `callback` on the loop when the last reference to `memory` has ended."""
        weakref.finalize(memory, self._note, callback)

    def _note(self, callback: Callable[[], None]) -> None:
        """Wake the loop. pyzmq's thread calls this method."""
        self._due.append(callback)
        if not self._is_woken and not self._loop.is_closed():
            self._is_woken = True
            self._loop.call_soon_threadsafe(self._run_callbacks)

    def _run_callbacks(self) -> None:
        self._is_woken = False
        while self._due:
            self._due.popleft()()
        self._on_released()
