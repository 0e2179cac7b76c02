"""Storage of large arguments and results, as files of chunks in their task's partition. Pure.

A file is uploaded before the submission or the result that refers to it. Until a task *claims* the file, an upload row
records its progress and expiry. So an abandoned upload is deleted an hour after its last chunk.
"""

import math
from typing import Final

import msgspec

from fdn.errors import BadRequest, NotFound
from fdn.services.tasks.decisions.write_buffer import PendingRows
from fdn.services.tasks.records import SEPARATOR, prefix_end
from fdn.services.tasks.requests import CHUNK_BYTES, StoredFile
from fdn.services.tasks.value_encoding import chunks_of, file_of

__all__ = ("TaskFiles",)

_UNCLAIMED_S: Final = 3600.0
_SWEEP_MAX: Final = 1000


class _Upload(msgspec.Struct, array_like=True):
    file: StoredFile
    chunks: int
    expires_at: float


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Upload).decode


class TaskFiles:
    """The files of one task name. A file is uploaded in order, and is then claimed by one task or expires.

    Attributes:
        sweep_at: When an unclaimed file may expire next.
    """

    def __init__(self, name: str, rows: PendingRows) -> None:
        self._rows = rows
        self._chunks, self._uploads = f"f/{name}{SEPARATOR}", f"u/{name}{SEPARATOR}"
        self.sweep_at = 0.0

    def put(self, file: StoredFile, index: int, data: bytes, now: float) -> None:
        """Store the next chunk of an upload. A duplicate chunk changes nothing.

        Raises:
            BadRequest: The chunk is out of order, or has the wrong size.
        """
        if self._rows.get(self._key(file, index)) is not None:
            return
        upload = self._upload(file) or _Upload(file, 0, 0.0)
        size = min(CHUNK_BYTES, file.size - index * CHUNK_BYTES)
        if upload.file != file or index != upload.chunks or len(data) != size or not data:
            raise BadRequest(
                f"chunk {index} of file {file.id} has {len(data)} bytes; expected chunk {upload.chunks}",
                hint=f"send the chunks in order, each with {CHUNK_BYTES} bytes but the last",
            )
        self._rows.put(self._key(file, index), data)
        self._rows.put(self._uploads + file.id, _encode(_Upload(file, index + 1, now + _UNCLAIMED_S)))
        self.sweep_at = min(self.sweep_at, now + _UNCLAIMED_S)

    def store(self, file_id: str, content: bytes) -> StoredFile:
        """Store a whole file that is claimed at once, and so does not expire."""
        file = file_of(content, file_id)
        for index, data in chunks_of(content):
            self._rows.put(self._key(file, index), data)
        return file

    def read(self, file: StoredFile, index: int) -> bytes:
        """Return a chunk.

        Raises:
            NotFound: The chunk is not stored.
        """
        if (data := self._rows.get(self._key(file, index))) is None:
            raise NotFound(f"chunk {index} of file {file.id} is not stored", hint="its task may have passed keep=")
        return data

    def content(self, file: StoredFile) -> bytes:
        """Return all chunks of a complete file."""
        return b"".join(self.read(file, index) for index in range(file.chunks))

    def is_complete(self, file: StoredFile) -> bool:
        """Return whether the file is uploaded and unclaimed."""
        upload = self._upload(file)
        return upload is not None and upload.file == file and upload.chunks == file.chunks

    def claim(self, file: StoredFile) -> None:
        """Stop the expiry of a completely uploaded file. It stays until `delete`."""
        self._rows.put(self._uploads + file.id, None)

    def delete(self, file: StoredFile | None) -> None:
        """Delete a file's chunks."""
        if file is not None:
            for index in range(file.chunks):
                self._rows.put(self._key(file, index), None)

    def sweep(self, now: float) -> None:
        """Delete the unclaimed files that have expired."""
        keys = self._rows.scan(self._uploads, prefix_end(self._uploads), _SWEEP_MAX)
        self.sweep_at = now + 60.0 if len(keys) == _SWEEP_MAX else math.inf
        for key in keys:
            upload = _decode(self._rows.get(key) or b"")
            if upload.expires_at <= now:
                self.delete(upload.file)
                self._rows.put(key, None)
            else:
                self.sweep_at = min(self.sweep_at, upload.expires_at)

    def _upload(self, file: StoredFile) -> _Upload | None:
        data = self._rows.get(self._uploads + file.id)
        return None if data is None else _decode(data)

    def _key(self, file: StoredFile, index: int) -> str:
        return f"{self._chunks}{file.id}{SEPARATOR}{index:x}"
