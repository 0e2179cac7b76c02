"""The replies to `fdn.task.*` for a client without the feature `notes`.

A stored file may hold type notes. Such a client gets the descriptor of its *plain file*: the content without the notes.
That file is not stored. Its id names the stored file, so any node can cut its chunks from the stored ones.
"""

import hashlib
from typing import Any, Final, NamedTuple

import msgspec

from fdn.errors import NotFound, without_values
from fdn.runtime.parts.part import Part
from fdn.services.tasks.messages import StepPage
from fdn.services.tasks.requests import (
    CHUNK_BYTES,
    AwaitTasks,
    ReadHistory,
    ReadTaskChunk,
    StoredFile,
    TaskEnd,
    WorkflowReply,
)
from fdn.system_requests.typed import Request, packed_without_notes
from fdn.transports.offload import offload
from fdn.values.type_notes import plain_spans

__all__ = ("PlainReplies",)

# The id of a plain file is this prefix, the stored file's number of chunks in hexadecimal, and the stored file's id.
_PREFIX: Final = "0" * 16
_COUNT_DIGITS: Final = 6
_LAYOUTS_MAX: Final = 64
_encode = msgspec.msgpack.Encoder().encode


class _Layout(NamedTuple):
    """A plain file: the ranges of the stored content that it keeps, and its own size and digest."""

    spans: list[tuple[int, int]]
    size: int
    digest: bytes


class PlainReplies:
    """Answers through the part `tasks`, and removes the notes that lie in bins and files."""

    def __init__(self, tasks: Part) -> None:
        self._tasks = tasks
        self._layouts: dict[tuple[str, str, int], _Layout] = {}  # by task name, stored id and chunks; the oldest first

    async def respond(self, request: Request[Any]) -> Any:
        """Return the reply to a request."""
        if isinstance(request, ReadTaskChunk) and (stored := _stored_file(request.file)) is not None:
            return await self._chunk(request.name, stored, request.index)
        reply = packed_without_notes(await self._tasks.respond(request, None), request.PACKED)
        if isinstance(request, AwaitTasks):
            return [_plain_end(it) for it in reply]
        if isinstance(request, ReadHistory):
            return await self._history(request.name, reply)
        if isinstance(reply, WorkflowReply) and reply.state == "failed":
            return msgspec.structs.replace(reply, packed=_encode(without_values(msgspec.msgpack.decode(reply.packed))))
        return reply

    async def _history(self, name: str, packed: bytes) -> bytes:
        page = packed_without_notes(msgspec.msgpack.decode(packed, type=StepPage), ("packed", "arguments"))
        if page.file is not None and page.file.plain_size:
            layout = await self._layout(name, page.file)  # the `plain_digest` of arguments may also leave out marks
            page.file = _plain_file(page.file, layout.size, layout.digest)
        return _encode(page)

    async def _chunk(self, name: str, stored: StoredFile, index: int) -> bytes:
        spans = _cut((await self._layout(name, stored)).spans, index * CHUNK_BYTES, CHUNK_BYTES)
        if not spans:
            raise NotFound(f"file {stored.id} has no chunk {index}")
        first, last = spans[0][0] // CHUNK_BYTES, (spans[-1][1] - 1) // CHUNK_BYTES
        content, offset = await self._read(name, stored, range(first, last + 1)), first * CHUNK_BYTES
        return b"".join(content[start - offset : end - offset] for start, end in spans)

    async def _layout(self, name: str, stored: StoredFile) -> _Layout:
        if (layout := self._layouts.get(key := (name, stored.id, stored.chunks))) is None:
            layout = await offload(_layout_of, await self._read(name, stored, range(stored.chunks)))
            if len(self._layouts) >= _LAYOUTS_MAX:
                del self._layouts[next(iter(self._layouts))]
            self._layouts[key] = layout
        return layout

    async def _read(self, name: str, stored: StoredFile, indexes: range) -> bytes:
        return b"".join([await self._tasks.respond(ReadTaskChunk(name, stored, it), None) for it in indexes])


def _plain_end(end: TaskEnd) -> TaskEnd:
    if (file := end.file) is not None and file.plain_size:
        file = _plain_file(file, file.plain_size, file.plain_digest)
    return msgspec.structs.replace(end, file=file, error=end.error and without_values(end.error))


def _plain_file(stored: StoredFile, size: int, digest: bytes) -> StoredFile:
    return StoredFile(f"{_PREFIX}{stored.chunks:0{_COUNT_DIGITS}x}{stored.id}", size, digest)


def _stored_file(plain: StoredFile) -> StoredFile | None:
    """Return a descriptor that reads the stored chunks of a plain file, or None for any other file."""
    rest = plain.id.removeprefix(_PREFIX)
    count, stored_id = rest[:_COUNT_DIGITS], rest[_COUNT_DIGITS:]
    if rest == plain.id or len(stored_id) < len(_PREFIX):
        return None
    return StoredFile(stored_id, int(count, 16) * CHUNK_BYTES, b"")


def _layout_of(content: bytes) -> _Layout:
    view, digest = memoryview(content), hashlib.sha256()
    try:
        spans = [(start, end) for start, end in plain_spans(view) if start < end]
    except ValueError, RecursionError:  # `without_notes` leaves such content unchanged too
        spans = [(0, len(content))]
    for start, end in spans:
        digest.update(view[start:end])
    return _Layout(spans, sum(end - start for start, end in spans), digest.digest())


def _cut(spans: list[tuple[int, int]], skipped: int, size: int) -> list[tuple[int, int]]:
    """Return the parts of the spans that hold `size` bytes after the first `skipped` bytes."""
    parts = []
    for start, end in spans:
        first, last = start + max(0, skipped), min(end, start + skipped + size)
        if first < last:
            parts.append((first, last))
        skipped -= end - start
    return parts
