"""Detects whether a peer is on the same host: one side creates a file in shared memory, and the other tries to open it.

Host names cannot tell: containers may share a name without sharing memory, or the reverse. The file's name is
unguessable, and is sent only to the peer in question.
"""

import contextlib
import os

from fdn.transports.shm.file_locks import FOLDER, create, is_name, open_shared, remove_unused

__all__ = ("ProbeFile", "can_open_probe")


class ProbeFile:
    """This process's probe file. It lives until `close`, or the end of the process.

    Attributes:
        name: The file's name, to send to peers; empty where there is no shared memory.
    """

    def __init__(self, folder: str = FOLDER) -> None:
        self._folder = folder
        self._pid = os.getpid()
        self.name = ""
        self._fd = -1
        try:
            self._fd, self.name = create(folder)
        except OSError:
            pass  # without shared memory, nothing is shared

    def restore(self) -> bool:
        """Create the file again if another program has removed it. Return whether it was restored."""
        if self._fd >= 0 and not os.fstat(self._fd).st_nlink:
            with contextlib.suppress(OSError):  # until a later call succeeds, new connections use frames
                removed, self._fd = self._fd, create(self._folder, self.name)[0]
                os.close(removed)
                return True
        return False

    def close(self) -> None:
        """Remove the file. Idempotent; in a forked child, only the descriptor is closed."""
        fd, self._fd = self._fd, -1
        if fd < 0:
            return
        try:
            if os.getpid() == self._pid:
                remove_unused(self._folder, self.name, fd)
        finally:
            os.close(fd)


def can_open_probe(name: str, folder: str = FOLDER) -> bool:
    """Return whether the probe file that a peer named exists here, belongs to this user, and can be locked."""
    if not is_name(name):
        return False
    try:
        os.close(open_shared(folder, name))
    except OSError:
        return False
    return True
