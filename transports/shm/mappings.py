"""A cache of this process's mappings of other processes' shared memory segments.

The first touch of each page through a new mapping costs more than reading it: 0.1 ms a MiB. So a mapping that is
unreferenced right after its handlers have run *rests*: it stays mapped without its lock. To other processes, this
process has released the segment. When the creator refills the same memory, under any name, the mapping is found by its
inode. A mapping that is referenced for longer ends with its last reference.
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
    """The mapped segments of other processes, in use or resting. Belongs to one thread.

    Args:
        folder: Where shared memory is.
        resting_bytes_max: Limit on the bytes of resting mappings.
        retire: See `make_segment`.

    Attributes:
        used: The referenced mappings, by file name.
    """

    def __init__(self, folder: str, resting_bytes_max: int, retire: Retire) -> None:
        self._folder = folder
        self._resting_bytes_max = resting_bytes_max
        self._retire = retire
        self.used: weakref.WeakValueDictionary[str, Segment] = weakref.WeakValueDictionary()
        self._came: list[Segment] = []  # since the last `settle`
        self._resting: dict[int, Segment] = {}  # by inode, the longest first

    def __len__(self) -> int:
        """How many there are, each with its descriptors."""
        return len(self.used) + len(self._resting)

    def map(self, name: str, size: int) -> Segment:
        """The segment of this name, which has at least `size` bytes. To be followed by `settle`.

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
        """Let the new mappings rest that their handlers have released. Call it after the handlers have run."""
        for at in reversed(range(len(self._came))):
            if _references(self._came, at) <= _UNUSED:
                self._rest(self._came[at])
            del self._came[at]

    def end_resting(self, only_removed: bool = False) -> None:
        """Drop all resting mappings, or only those whose file was removed and so will never be refilled."""
        for inode, segment in list(self._resting.items()):
            if segment.is_lost or not only_removed:
                del self._resting[inode]

    def _woken(self, name: str, fd: int) -> Segment | None:
        """Return the resting mapping of this file, locked again, if there is one. `fd` is then closed."""
        segment = self._resting.pop(os.fstat(fd).st_ino, None) if self._resting else None
        if segment is not None:
            fcntl.flock(segment.shared_fd, fcntl.LOCK_SH | fcntl.LOCK_NB)  # `fd` holds a shared lock, so this succeeds
            os.close(fd)
            segment.names[:] = [name]
        return segment

    def _rest(self, segment: Segment) -> None:
        if segment.nbytes > self._resting_bytes_max or remove_unused(self._folder, segment.name, segment.shared_fd):
            return  # too large, or not reusable: unmap it now
        del self.used[segment.name]
        self.end_resting(only_removed=True)
        self._resting[os.fstat(segment.shared_fd).st_ino] = segment
        while sum(each.nbytes for each in self._resting.values()) > self._resting_bytes_max:
            del self._resting[next(iter(self._resting))]


def _references(segments: Sequence[Segment], at: int) -> int:
    return sys.getrefcount(segments[at])


_UNUSED: Final = _references([Segment(-1, 4096)], 0)  # for one that only its list refers to
