"""The checksums in `streams.db`. Each one lies inside the value that it covers."""

import zlib
from collections.abc import Iterable
from typing import Any, Final

import msgspec

from fdn.errors import Corrupt
from fdn.services.log.records import FOLDED, LogBatch, LogMetadata

__all__ = (
    "LogRecord",
    "batch_crc",
    "decode_checked",
    "decode_log",
    "decode_metadata",
    "encode_checked",
    "encode_log",
    "encode_metadata",
    "state_digest",
    "verified_changes",
    "with_header_crc",
)

_CRC_KEY: Final = b"\xa5fdn.c\xc4\x04"  # the last key of a stored map of changes, and the start of a bin of 4 bytes
_HEADER_FIELDS: Final = 7
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode


class LogRecord(msgspec.Struct, frozen=True):
    """A row of the table `logs`.

    Attributes:
        base: The header of the newest removed batch.
        applied: The index up to which the changes are folded into the table `state`.
        digest: The `state_digest` of the log's rows in the table `state`.
        compacted: The index up to which batches may lack their changes, and batches without events may be missing.
        loose_bytes: The size of the folded changes after `compacted`.
    """

    slot: int = 0
    name: str = ""
    uid: str = ""
    base: LogBatch = LogBatch()
    applied: int = 0
    digest: int = 0
    compacted: int = 0
    loose_bytes: int = 0


def encode_checked(*values: Any) -> bytes:
    """Encode an array of values and their checksum."""
    return _encode([*values, zlib.crc32(_encode(values))])


def decode_checked(data: bytes, what: str) -> list[Any]:
    """Return the values of `encode_checked`."""
    *values, _ = _decode(data)
    if encode_checked(*values) != data:
        raise Corrupt(f"{what} fails its checksum")
    return list(values)


def encode_log(log: LogRecord) -> bytes:
    """Encode the column `base`: a header, followed by the log's other fields."""
    slot, name, uid, base, *rest = msgspec.structs.astuple(log)
    return encode_checked(*msgspec.structs.astuple(base), slot, name, uid, *rest)


def decode_log(slot: int, name: str, uid: str, base: bytes, applied: int) -> LogRecord:
    """Return a verified row of the table `logs`."""
    header = msgspec.msgpack.decode(base, type=LogBatch)
    # The slice skips the header, then slot, name, uid and applied, and drops the checksum.
    log = LogRecord(slot, name, uid, header, applied, *_decode(base)[_HEADER_FIELDS + 4 : -1])
    if encode_log(log) != base:
        raise Corrupt(f"the description of log {slot} fails its checksum")
    return log


def encode_metadata(metadata: LogMetadata) -> bytes:
    """Encode a log's metadata record as a map with the additional key `crc`."""
    fields = msgspec.to_builtins(metadata)
    return _encode({**fields, "crc": zlib.crc32(_encode(fields))})


def decode_metadata(name: str, data: bytes) -> LogMetadata:
    """Return a log's verified metadata record."""
    fields = _decode(data)
    crc = fields.pop("crc", None)
    if crc != zlib.crc32(_encode(fields)) or fields.get("name") != name:
        raise Corrupt(f"the row of stream {name} fails its checksum")
    return msgspec.convert(fields, LogMetadata)


def state_digest(items: Iterable[tuple[str, bytes]]) -> int:
    """Return the XOR of the items' checksums, which a change of one item can update."""
    digest = 0
    for key, value in items:
        digest ^= zlib.crc32(value, zlib.crc32(b"%d %s" % (len(key), key.encode())))
    return digest


def batch_crc(batch: LogBatch, changes: bytes) -> int:
    """Return the column `crc` for a batch with the stored `changes`."""
    header = b"%d %d %d" % (batch.index, batch.epoch, batch.last)
    return zlib.crc32(batch.events, zlib.crc32(changes, zlib.crc32(header)))


def with_header_crc(batch: LogBatch) -> bytes:
    """Return the column `changes`. Its last key holds a checksum of the changes and the whole header."""
    head, entries = _recounted(memoryview(batch.changes or FOLDED), 1)
    crc = zlib.crc32(_CRC_KEY, zlib.crc32(entries, zlib.crc32(head, _header_crc(batch))))
    return b"".join((head, entries, _CRC_KEY, crc.to_bytes(4)))


def verified_changes(header: LogBatch, stored: bytes) -> bytes | None:
    """Undo `with_header_crc`. Returns None if `stored` lacks that checksum."""
    if stored[-4 - len(_CRC_KEY) : -4] != _CRC_KEY:
        return None
    view = memoryview(stored)
    if stored[-4:] != zlib.crc32(view[:-4], _header_crc(header)).to_bytes(4):
        raise Corrupt(f"batch {header.index} fails its checksum")
    changes = b"".join(_recounted(view[: -4 - len(_CRC_KEY)], -1))
    return b"" if changes == FOLDED else changes


def _header_crc(it: LogBatch) -> int:
    return zlib.crc32(b"%d %d %d %d %a" % (it.index, it.epoch, it.last, it.total_bytes, float(it.time)))


def _recounted(encoded: memoryview, by: int) -> tuple[bytes, memoryview]:
    """Return the head of a MessagePack map with a changed number of keys, and its entries."""
    # The size of the head: 0xDE is a map 16, 0xDF a map 32, and a fixmap has its count in its one byte.
    size = {0xDE: 3, 0xDF: 5}.get(encoded[0], 1)
    count = (int.from_bytes(encoded[1:size]) if size > 1 else encoded[0] & 0x0F) + by
    if count < 16:
        return bytes((0x80 | count,)), encoded[size:]
    return b"\xde" + count.to_bytes(2) if count < 2**16 else b"\xdf" + count.to_bytes(4), encoded[size:]
