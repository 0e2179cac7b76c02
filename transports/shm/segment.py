"""A segment: memory that processes of one host can map together.

The mapping is a Python buffer. It lives as long as anything in this process refers to it: an array, a slice, or a
queued message. The last reference ends the mapping and this process's lock, and the last process removes the file. A
child of `fork` inherits mapping and lock, and neither removes nor reuses anything. That lock ends when the parent
releases it. So a fork makes the file of each mapped segment read-only, and no creator refills a read-only file.

Memory is reserved when the segment is created (`posix_fallocate`). So a full /dev/shm fails the creation, and does not
kill a process that later touches a missing page. For the same reason, a file with holes is not mapped.
"""

import contextlib
import fcntl
import mmap
import os
import stat
import weakref
from collections.abc import Callable
from typing import Final

from fdn.transports.errors import SegmentUnavailable
from fdn.transports.leases import Leasable
from fdn.transports.shm.file_locks import create, new_name, open_shared, remove_unused

__all__ = (
    "Segment",
    "make_segment",
    "map_segment",
    "open_segment",
    "release_segment",
    "rename_unused",
    "segment_of",
)

_BLOCK: Final = 512  # the unit of st_blocks
_BASES_MAX: Final = 10  # an array's base may be the view of another array

# (descriptor, name, size); see `make_segment`
Retire = Callable[[int, str, int], None]


class Segment(Leasable, mmap.mmap):
    """One mapping. Only `make_segment` and `map_segment` create it.

    Attributes:
        names: Holds the file's current name last. It is a list so that the finalizer sees a rename.
        nbytes: The length of the mapping.
        shared_fd: The descriptor that holds the lock.
        own: Whether this process created the segment, and may write to it.
    """

    names: list[str]
    nbytes: int
    shared_fd: int
    own: bool

    __hash__ = object.__hash__

    @property
    def name(self) -> str:
        """The file's current name, which handles carry to peers."""
        return self.names[-1]

    @property
    def is_lost(self) -> bool:
        """Whether the file has no name any more, so that no other process can open it."""
        return not os.fstat(self.shared_fd).st_nlink

    @property
    def is_reusable(self) -> bool:
        """Whether the creator may ever refill the segment: its file has a name, and no forked child has mapped it."""
        found = os.fstat(self.shared_fd)
        return bool(found.st_nlink and found.st_mode & stat.S_IWUSR)


# the segments that this process has mapped since its last fork, by descriptor
_not_inherited: dict[int, weakref.ref[Segment]] = {}


def _mark_inherited() -> None:
    """Before a fork, mark each mapped segment, so that its content stays for the child."""
    for fd, reference in _not_inherited.copy().items():
        # `segment` keeps the descriptor open
        if (segment := reference()) is not None:
            _not_inherited.pop(fd, None)
            with contextlib.suppress(OSError):
                os.fchmod(segment.shared_fd, stat.S_IRUSR)


os.register_at_fork(before=_mark_inherited)


def make_segment(folder: str, size: int, retire: Retire) -> Segment:
    """Create a writable segment of at least `size` bytes.

    Args:
        size: The number of bytes, at least 1.
        retire: Called with the descriptor, name and size once nothing in this process refers to the segment. It runs on
            any thread and at any time, but never in a forked child. It must eventually call `release_segment`.

    Raises:
        SegmentUnavailable: There is no shared memory, or it is full.
    """
    try:
        fd, name = create(folder)
        try:
            os.posix_fallocate(fd, 0, size)
        except BaseException:
            release_segment(folder, fd, name)
            raise
        return _mapped(fd, name, size, mmap.PROT_READ | mmap.PROT_WRITE, retire)
    except (OSError, ValueError, AttributeError) as error:  # macOS has no posix_fallocate
        raise SegmentUnavailable(f"{size} bytes of shared memory cannot be allocated: {error}") from error


def open_segment(folder: str, name: str) -> int:
    """Open another process's segment with a shared lock, and return its descriptor.

    Raises:
        SegmentUnavailable: The segment is missing, or belongs to another user.
    """
    try:
        return open_shared(folder, name)
    except (OSError, ValueError) as error:
        raise SegmentUnavailable(f"segment {name[:64]} cannot be opened: {error}") from error


def map_segment(fd: int, name: str, size: int, retire: Retire) -> Segment:
    """Map the whole of another process's segment, read-only.

    Args:
        fd: The descriptor from `open_segment`. The segment takes ownership of it.
        size: The least number of bytes that the segment must have.
        retire: See `make_segment`.

    Raises:
        SegmentUnavailable: The file is smaller than `size`, or has holes.
    """
    try:
        found = os.fstat(fd)
        if found.st_size < max(size, 1) or found.st_blocks * _BLOCK < found.st_size:
            raise SegmentUnavailable(f"segment {name} has {found.st_size} bytes, {size} were announced")
        return _mapped(fd, name, found.st_size, mmap.PROT_READ, retire)
    except (OSError, ValueError) as error:
        os.close(fd)
        raise SegmentUnavailable(f"segment {name} cannot be mapped: {error}") from error
    except BaseException:
        os.close(fd)
        raise


def rename_unused(folder: str, segment: Segment) -> bool:
    """Rename one of this process's segments, if no other process uses it. The old name then finds nothing."""
    fd = segment.shared_fd
    try:
        # each process that uses the segment holds a shared lock, so this succeeds only if no other does
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        try:
            fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)  # the failed attempt has dropped the shared lock
        except BlockingIOError:
            pass  # its last reader is just removing it; the next try finds it without a name
        return False
    name = new_name()
    try:
        os.rename(os.path.join(folder, segment.name), os.path.join(folder, name))
    except OSError:
        return False  # its last reader removed it between our two locks, so no peer could open it
    segment.names[:] = [name]
    fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    # Checked last: a reader may fork until it unlocks, and a sweep may remove the file between the two locks.
    return segment.is_reusable


def release_segment(folder: str, fd: int, name: str) -> None:
    """Close this process's descriptor of a segment, and remove the file if no other process uses it."""
    try:
        remove_unused(folder, name, fd)
    finally:
        os.close(fd)


def segment_of(buffer: object) -> Segment | None:
    """Return the segment in which a buffer lies, or None."""
    owner = buffer
    for _ in range(_BASES_MAX):
        if owner is None or type(owner) is Segment:
            return owner
        owner = owner.obj if type(owner) is memoryview else getattr(owner, "base", None)
    return None


def _mapped(fd: int, name: str, size: int, protection: int, retire: Retire) -> Segment:
    segment = Segment(fd, size, flags=mmap.MAP_SHARED, prot=protection)
    segment.names = [name]
    segment.nbytes = size
    segment.shared_fd = fd
    segment.own = bool(protection & mmap.PROT_WRITE)
    _not_inherited[fd] = weakref.ref(segment)
    weakref.finalize(segment, _ended, os.getpid(), retire, fd, segment.names, size)
    return segment


def _ended(pid: int, retire: Retire, fd: int, names: list[str], size: int) -> None:
    # The finalizer runs before the mapping ends. The mapping's duplicate descriptor is still open, and shares its lock
    # with `fd`.
    _not_inherited.pop(fd, None)
    if os.getpid() == pid:
        retire(fd, names[-1], size)
    else:
        os.close(fd)  # in a forked child: the lock is the parent's as well
