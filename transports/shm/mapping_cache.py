"""A cache of this process's mappings of other processes' shared memory segments.

The first touch of each page through a new mapping costs more than reading it: 0.1 ms a MiB. So a mapping that is
unreferenced right after its handlers have run becomes *idle*: it stays mapped without its lock. To other processes,
this process has released the segment. When the creator refills the same memory, under any name, the mapping is found by
its inode. A mapping that is referenced for longer ends with its last reference.

Each process that uses a segment holds a shared `flock` on its file. The last one to release it removes the file; see
`fdn.transports.shm.file_locks`.
"""

import fcntl
import os
import weakref

from fdn.transports.shm.file_locks import remove_unused
from fdn.transports.shm.segment import Retire, Segment, map_segment, open_segment

__all__ = ("MappingCache",)


class MappingCache:
    """The mapped segments of other processes, in use or idle. Only one thread may use it.

    Args:
        idle_bytes_max: The limit on the bytes of idle mappings.
        retire: See `make_segment`.

    Attributes:
        used: The referenced mappings, by file name.
    """

    def __init__(self, folder: str, idle_bytes_max: int, retire: Retire) -> None:
        self._folder = folder
        self._idle_bytes_max = idle_bytes_max
        self._retire = retire
        self.used: weakref.WeakValueDictionary[str, Segment] = weakref.WeakValueDictionary()
        self._new: list[Segment] = []  # mapped since the last `settle`
        self._idle: dict[int, Segment] = {}  # the idle mappings by inode, oldest first

    def __len__(self) -> int:
        """Return the number of mappings, in use or idle. Each holds file descriptors."""
        return len(self.used) + len(self._idle)

    def map(self, name: str, size: int) -> Segment:
        """Map the segment of this name. Read it only through `Segment.view`, and call `settle` afterwards.

        Only a new mapping is checked against `size`, so the caller must check `nbytes`.

        Raises:
            SegmentUnavailable: See `open_segment` and `map_segment`.
        """
        segment = self.used.get(name)
        if segment is None:
            fd = open_segment(self._folder, name)
            segment = self._reuse_idle(name, fd) or map_segment(fd, name, size, self._retire)
            self.used[name] = segment
            self._new.append(segment)
        return segment

    def settle(self) -> None:
        """Make the new mappings idle that their handlers have released. Call it after the handlers have run."""
        while self._new:
            if not (segment := self._new.pop()).is_leased:
                self._make_idle(segment)

    def drop_idle(self, only_removed: bool = False) -> None:
        """Drop all idle mappings, or only those whose file was removed and so will never be refilled."""
        for inode, segment in list(self._idle.items()):
            if segment.is_lost or not only_removed:
                del self._idle[inode]

    def _reuse_idle(self, name: str, fd: int) -> Segment | None:
        """Return the idle mapping of this file, locked again, if there is one. `fd` is then closed."""
        segment = self._idle.pop(os.fstat(fd).st_ino, None) if self._idle else None
        if segment is not None:
            fcntl.flock(segment.shared_fd, fcntl.LOCK_SH | fcntl.LOCK_NB)  # `fd` holds a shared lock, so this succeeds
            os.close(fd)
            segment.names[:] = [name]
        return segment

    def _make_idle(self, segment: Segment) -> None:
        """Unlock a mapping and cache it as idle. Evict the oldest idle mappings past the limit."""
        # `remove_unused` gives up the shared lock. It returns True if this was the last user, and the file is gone.
        if segment.nbytes > self._idle_bytes_max or remove_unused(self._folder, segment.name, segment.shared_fd):
            return  # too large, or not reusable: unmap it now
        del self.used[segment.name]
        self.drop_idle(only_removed=True)
        self._idle[os.fstat(segment.shared_fd).st_ino] = segment
        while sum(each.nbytes for each in self._idle.values()) > self._idle_bytes_max:
            del self._idle[next(iter(self._idle))]
