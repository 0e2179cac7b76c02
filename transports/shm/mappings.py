"""A cache of this process's mappings of other processes' shared memory segments.

The first touch of each page through a new mapping costs more than reading it: 0.1 ms a MiB. So a mapping that is
unreferenced right after its handlers have run becomes *idle*: it stays mapped without its lock. To other processes,
this process has released the segment. When the creator refills the same memory, under any name, the mapping is found by
its inode. A mapping that is referenced for longer ends with its last reference.
"""

import fcntl
import os
import sys
import weakref
from collections.abc import Sequence
from typing import Final

from fdn.transports.shm.names import remove_unused
from fdn.transports.shm.segment import Retire, Segment, map_segment, open_segment

__all__ = ("Mappings",)


class Mappings:
    """The mapped segments of other processes, in use or idle. Only one thread may use it.

    Args:
        folder: The shared memory folder.
        resting_bytes_max: The limit on the bytes of idle mappings.
        retire: See `make_segment`.

    Attributes:
        used: The referenced mappings, by file name.
    """

    def __init__(self, folder: str, resting_bytes_max: int, retire: Retire) -> None:
        self._folder = folder
        self._resting_bytes_max = resting_bytes_max
        self._retire = retire
        self.used: weakref.WeakValueDictionary[str, Segment] = weakref.WeakValueDictionary()
        self._came: list[Segment] = []  # mapped since the last `settle`
        self._resting: dict[int, Segment] = {}  # the idle mappings by inode, oldest first

    def __len__(self) -> int:
        """Return the number of mappings, in use or idle. Each holds file descriptors."""
        return len(self.used) + len(self._resting)

    def map(self, name: str, size: int) -> Segment:
        """Map the segment of this name, which must have at least `size` bytes. Call `settle` afterwards.

        Raises:
            SegmentUnavailable: See `open_segment` and `map_segment`.
        """
        segment = self.used.get(name)
        if segment is None:
            fd = open_segment(self._folder, name)
            segment = self._woken(name, fd) or map_segment(fd, name, size, self._retire)
            self.used[name] = segment
            self._came.append(segment)
        return segment

    def settle(self) -> None:
        """Make the new mappings idle that their handlers have released. Call it after the handlers have run."""
        for at in reversed(range(len(self._came))):
            if _references(self._came, at) <= _UNUSED:
                self._rest(self._came[at])
            del self._came[at]

    def end_resting(self, only_removed: bool = False) -> None:
        """Drop all idle mappings, or only those whose file was removed and so will never be refilled."""
        for inode, segment in list(self._resting.items()):
            if segment.is_lost or not only_removed:
                del self._resting[inode]

    def _woken(self, name: str, fd: int) -> Segment | None:
        """Return the idle mapping of this file, locked again, if there is one. `fd` is then closed."""
        segment = self._resting.pop(os.fstat(fd).st_ino, None) if self._resting else None
        if segment is not None:
            fcntl.flock(segment.shared_fd, fcntl.LOCK_SH | fcntl.LOCK_NB)  # `fd` holds a shared lock, so this succeeds
            os.close(fd)
            segment.names[:] = [name]
        return segment

    def _rest(self, segment: Segment) -> None:
        """Unlock a mapping and cache it as idle. Evict the oldest idle mappings past the limit."""
        if segment.nbytes > self._resting_bytes_max or remove_unused(self._folder, segment.name, segment.shared_fd):
            return  # too large, or not reusable: unmap it now
        del self.used[segment.name]
        self.end_resting(only_removed=True)
        self._resting[os.fstat(segment.shared_fd).st_ino] = segment
        while sum(each.nbytes for each in self._resting.values()) > self._resting_bytes_max:
            del self._resting[next(iter(self._resting))]


def _references(segments: Sequence[Segment], at: int) -> int:
    return sys.getrefcount(segments[at])


_UNUSED: Final = _references([Segment(-1, 4096)], 0)  # the reference count of a segment that only its list refers to
