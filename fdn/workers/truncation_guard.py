"""Protects files from truncation when the forkserver or a worker imports a module again.

A module may open a file in the mode `w` at its import. Repeating that import would erase what the node and its workers
have written since.
"""

import builtins
import contextlib
import fcntl
import io
import os
import stat
import weakref
from collections.abc import Iterator
from typing import IO, Any, Final, NamedTuple

__all__ = ("TruncationGuard",)

_COMPARED_BYTES: Final = 64 * 1024


class _OpenedFile(NamedTuple):
    """A file that an import has opened in the mode `w`."""

    file: "weakref.ref[IO[Any]]"  # weak, so that a file that the import drops closes as usual
    path: str
    duplicate_fd: int  # a duplicate of the descriptor, which still has the position after the file is closed
    head: bytes  # the file's first bytes before the import


class TruncationGuard:
    """Opens files in the mode `w` without truncating them.

    The import overwrites the file's beginning, usually with the same bytes. A file that stays open then continues at
    its end. A file that the import has closed is truncated to the written length only if those bytes have changed, or
    are too many to compare.

    Attributes:
        still_open: The files in the mode `w` that the import has left open.
    """

    def __init__(self, *, appends: bool) -> None:
        self.still_open: list[IO[Any]] = []
        self._appends = appends  # use `O_APPEND`, because other processes have their own position in the file
        self._opened: list[_OpenedFile] = []
        self._is_active = False  # `from io import open` keeps the replacement
        self._original = io.open

    @contextlib.contextmanager
    def active(self) -> Iterator[None]:
        """Replace `open` within the block."""
        owners: list[Any] = [it for it in (builtins, io) if it.open is self._original]
        self._is_active = True
        replacement = self._open
        for owner in owners:
            owner.open = replacement
        try:
            yield
        finally:
            self._is_active = False
            for owner in owners:
                if owner.open is replacement:
                    owner.open = self._original
            self._settle_closed()
            while self._opened:
                self._continue_at_end(self._opened.pop())

    def _open(self, file: Any, mode: str = "r", *arguments: Any, **keywords: Any) -> Any:
        if self._is_active:
            self._settle_closed()
        # leave descriptors and custom openers alone; a sixth further argument is `opener`
        is_plain = not isinstance(file, int) and not keywords.get("opener") and len(arguments) < 6
        if not (self._is_active and "w" in mode and is_plain):
            return self._original(file, mode, *arguments, **keywords)
        opened = self._original(file, mode, *arguments, **{**keywords, "opener": _open_without_truncating})
        if stat.S_ISREG(os.fstat(opened.fileno()).st_mode):
            path = os.path.abspath(os.fsdecode(file))
            self._opened.append(_OpenedFile(weakref.ref(opened), path, os.dup(opened.fileno()), self._head(path)))
        return opened

    def _settle_closed(self) -> None:
        """Truncate each closed file to its written length, unless the import has rewritten the same bytes."""
        for it in [it for it in self._opened if _is_closed(it.file())]:
            self._opened.remove(it)
            written = os.lseek(it.duplicate_fd, 0, os.SEEK_CUR)
            if self._head(it.path)[:written] != it.head[:written] or written > _COMPARED_BYTES:
                os.ftruncate(it.duplicate_fd, written)
            os.close(it.duplicate_fd)

    def _continue_at_end(self, opened: _OpenedFile) -> None:
        if (file := opened.file()) is not None:
            self.still_open.append(file)
            with contextlib.suppress(OSError):
                file.flush()  # otherwise each forked worker would write the buffer again
        os.lseek(opened.duplicate_fd, 0, os.SEEK_END)
        if self._appends:
            fcntl.fcntl(
                opened.duplicate_fd, fcntl.F_SETFL, fcntl.fcntl(opened.duplicate_fd, fcntl.F_GETFL) | os.O_APPEND
            )
        os.close(opened.duplicate_fd)

    def _head(self, path: str) -> bytes:
        try:
            with self._original(path, "rb") as file:
                return file.read(_COMPARED_BYTES)
        except OSError:
            return b""


def _is_closed(file: IO[Any] | None) -> bool:
    try:
        return file is None or file.closed
    except ValueError:  # its buffer was detached
        return True


def _open_without_truncating(path: str, flags: int) -> int:
    return os.open(path, flags & ~os.O_TRUNC, 0o666)
