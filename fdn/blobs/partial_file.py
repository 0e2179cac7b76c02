"""The partial file of a resumable blob download. Its chunks are trusted only once verified.

The file is `NAME.<first 12 digits of the id>.part`. The id in the name keeps it apart from other blobs' files and from
the user's own. A download first reads the file, and truncates it at the first chunk that does not match the outline. So
it can resume after any failure, including a crash of the machine. At the end, the whole content is checked against the
id, and the file is fsynced and atomically renamed over the target.

All functions here block; they run on threads.
"""

import contextlib
import fcntl
import os
import stat
import threading
from pathlib import Path
from typing import BinaryIO, Final

import blake3

from fdn.consensus.storage.files import sync, sync_folder
from fdn.errors import Conflict, Corrupt
from fdn.messages.blob_outline import BlobOutline, Buffer

__all__ = ("PartFile", "part_path", "wrong_reference")

_DIGITS: Final = 12
_OPEN_TRIES: Final = 8


def part_path(target: Path, blob_id: bytes) -> Path:
    """Return the path of the partial file for this blob and target."""
    return target.with_name(f"{target.name}.{blob_id.hex()[:_DIGITS]}.part")


def wrong_reference(wanted: bytes, received: bytes) -> Corrupt:
    """Return the error for content whose chunks match the outline, but whose digest is not the blob's id."""
    return Corrupt(
        f"the data received for blob {wanted.hex()} has the id {received.hex()}",
        hint="its reference names the pieces of another blob: ask its maker for a new one",
    )


class PartFile:
    """One partial file, locked while it is open.

    Args:
        target: The path that the finished file gets.
        outline: The blob's id, its size, and the digest of each chunk.

    Attributes:
        chunks: The number of verified chunks at the start of the file.

    Raises:
        Conflict: Another download writes the file.
        OSError: The file cannot be written.
    """

    def __init__(self, target: str | os.PathLike[str], outline: BlobOutline) -> None:
        self._target = Path(target)
        self._path = part_path(self._target, outline.id)
        self._outline = outline
        self._whole = blake3.blake3()
        self._lock = threading.Lock()  # `close` must wait for a write that a cancelled download has left running
        self.chunks = 0
        self._file = self._open()
        try:
            self._copy_mode(stat.S_IRUSR | stat.S_IWUSR)  # a later download must be able to open the file
            self._verify_existing()
        except BaseException:
            self._file.close()
            raise

    @property
    def size(self) -> int:
        """The bytes of the verified chunks."""
        return min(self.chunks * self._outline.chunk_bytes, self._outline.size)

    def append(self, chunk: Buffer) -> None:
        """Write the next chunk, which the caller has checked against the outline.

        Raises:
            OSError: The disk is full.
        """
        with self._lock:
            self._file.write(chunk)
            self._whole.update(chunk)
            self.chunks += 1

    def finish(self) -> None:
        """Verify the whole content, and rename the file over the target.

        Raises:
            Corrupt: The chunks match the outline, but the content has another id: the reference is wrong.
            OSError: The file cannot be written.
        """
        with self._lock:
            self._file.flush()
            if self._whole.digest() != self._outline.id:
                self._path.unlink()
                self._file.close()
                raise wrong_reference(self._outline.id, self._whole.digest())
            sync(self._file.fileno())
            self._copy_mode()
            self._path.replace(self._target)
            self._file.close()
            sync_folder(self._target.parent)

    def close(self) -> None:
        """Close the file, and keep it for a later download. Idempotent."""
        with self._lock:
            self._file.close()

    def _copy_mode(self, added: int = 0) -> None:
        """Give the partial file the permission bits of an existing target, and the `added` ones."""
        with contextlib.suppress(OSError):  # there is no target, or the file system has no modes
            os.fchmod(self._file.fileno(), self._target.stat().st_mode & 0o777 | added)

    def _open(self) -> BinaryIO:
        """Open or create the partial file, and lock it exclusively."""
        for _ in range(_OPEN_TRIES):
            file = open(os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666), "r+b")  # noqa: SIM115
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                if os.fstat(file.fileno()).st_ino == os.stat(self._path).st_ino:
                    return file
            except FileNotFoundError:
                pass  # the previous lock holder has just finished: the opened file is now the target
            except BlockingIOError:
                file.close()
                raise Conflict(
                    f"another transfer is writing {self._path}", hint="wait for it, or save under another name"
                ) from None
            except BaseException:
                file.close()
                raise
            file.close()
        raise Conflict(f"{self._path} is being replaced repeatedly", hint="save under another name")

    def _verify_existing(self) -> None:
        """Verify the existing chunks, and truncate the file after the last valid one in sequence."""
        outline = self._outline
        for index in range(outline.count):
            chunk = self._file.read(outline.span(index)[1])
            if not outline.matches(index, chunk):
                break
            self._whole.update(chunk)
            self.chunks += 1
        self._file.seek(self.size)
        self._file.truncate()
