"""The backup file format: a header and a chain of compressed, checksummed and optionally encrypted blocks.

The blocks carry a stream of length-prefixed records, and the last record is the manifest. Each checksum covers the
previous one, and the last block is flagged. So a reader detects blocks that are missing, reordered or cut off.

`docs/reference/formats.md` has the layout. Only a file with a passphrase imports `cryptography`.
"""

import contextlib
import hashlib
import os
import struct
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, BinaryIO, Final

import blake3
import msgspec

from fdn.consensus.storage.files import private_opener, sync, sync_folder
from fdn.errors import ConfigError, Corrupt, Denied, VersionMismatch
from fdn.migrations.backups import passphrase_forms, typed_passphrase
from fdn.runtime.parts.backup_hooks import BackupRecord
from fdn.services.backup.requests import BackupManifest

__all__ = (
    "BLOCK_BYTES",
    "AtomicFile",
    "BackupReader",
    "BackupWriter",
    "RecordParser",
    "framed",
    "manifest_of",
    "manifest_record",
    "passphrase_fault",
    "read_passphrase",
)

BLOCK_BYTES: Final = 512 * 1024  # before compression
_MAGIC: Final = b"fdn-backup\n"
_FORMAT: Final = 1
_HEADER: Final = struct.Struct(">BB16s")  # format, cipher and salt
_PLAIN, _AES_GCM = 0, 1
_LENGTH: Final = struct.Struct(">I")
_LAST: Final = 1 << 31  # the bit in a block's length that flags the last block
# a block on disk: compression and encryption can add a little to `BLOCK_BYTES`
_STORED_BYTES_MAX: Final = BLOCK_BYTES + 4096
_RECORD_BYTES_MAX: Final = 128 * 1024 * 1024
_PASSPHRASE_BYTES_MAX: Final = 64 * 1024 * 1024
_CHECK_BYTES: Final = 16
_SCRYPT: Final = {"n": 2**15, "r": 8, "p": 3}  # needs 32 MiB of memory
_MANIFEST: Final = "backup"  # the `part` of the manifest's record
_HINT: Final = "use another backup; `fdn backup verify FILE` checks one"
_encode = msgspec.msgpack.Encoder().encode
_decode_record = msgspec.msgpack.Decoder(BackupRecord).decode


def read_passphrase(path: str) -> bytes:
    """Return the content of a file, without the line ending.

    Raises:
        ConfigError: The file cannot be read, is empty, or is too large.
    """
    hint = "an existing backup needs its own passphrase; for a new backup, store the output of `openssl rand -hex 32`"
    try:
        with Path(path).expanduser().open("rb") as file:
            content = file.read(_PASSPHRASE_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError(f"the passphrase file {path} cannot be read: {error.strerror}", hint=hint) from None
    if len(content) > _PASSPHRASE_BYTES_MAX:
        raise ConfigError(f"the passphrase file {path} has more than 64 MiB", hint=hint)
    if not (passphrase := content.rstrip(b"\r\n")).strip():
        raise ConfigError(f"the passphrase file {path} is empty", hint=hint)
    return passphrase


def passphrase_fault(path: str) -> str:
    """Return why a passphrase file cannot encrypt a backup; empty if it can."""
    try:
        _normalized(read_passphrase(path))
        _aes()
    except ConfigError as error:
        return error.message
    return ""


def _normalized(passphrase: bytes) -> bytes:
    """Return the form of a passphrase that encrypts a new backup."""
    if not (typed := typed_passphrase(passphrase)):
        raise ConfigError("the passphrase is empty", hint="write a long random text into its file")
    return typed


def _cipher(passphrase: bytes, salt: bytes) -> Any:
    return _aes()(hashlib.scrypt(passphrase, salt=salt, dklen=32, maxmem=64 * 1024 * 1024, **_SCRYPT))


def _aes() -> Any:
    try:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM
    except ImportError:
        raise ConfigError(
            "an encrypted backup needs the package cryptography", hint="pip install cryptography"
        ) from None
    return AESGCM


def _chained(checksum: bytes, *chunks: bytes) -> bytes:
    """Return the next checksum of the chain: BLAKE3 of the previous checksum and the data."""
    digest = blake3.blake3(checksum)
    for chunk in chunks:
        digest.update(chunk)
    return digest.digest(_CHECK_BYTES)


def framed(record: BackupRecord) -> bytes:
    """Encode a record, and prefix it with its length."""
    encoded = _encode(record)
    return _LENGTH.pack(len(encoded)) + encoded


def manifest_record(manifest: BackupManifest) -> BackupRecord:
    """Return the record that ends a backup."""
    # the part, an empty item name, the kind, and one row without a key
    return BackupRecord(_MANIFEST, "", "manifest", [("", _encode(manifest))])


def manifest_of(record: BackupRecord | None) -> BackupManifest | None:
    """Return the manifest in a record, or None for another record.

    Raises:
        Corrupt: The manifest cannot be read.
    """
    if record is None or record.part != _MANIFEST:
        return None
    try:
        return msgspec.msgpack.decode(b"".join(it or b"" for _, it in record.rows), type=BackupManifest)
    except (ValueError, RecursionError) as error:
        raise Corrupt(f"the manifest of the backup cannot be read: {error}", hint=_HINT) from None


class RecordParser:
    """An incremental parser that splits a byte stream into records, wherever its chunks end. Pure.

    Attributes:
        last: The last complete record.
    """

    def __init__(self) -> None:
        self._buffer = bytearray()
        self.last: BackupRecord | None = None

    def feed(self, data: bytes) -> list[BackupRecord]:
        """Return the records that `data` completes.

        Raises:
            Corrupt: The bytes are not valid records.
        """
        buffer, start, records = self._buffer, 0, []
        buffer += data
        while len(buffer) - start >= _LENGTH.size:
            (size,) = _LENGTH.unpack_from(buffer, start)
            if size > _RECORD_BYTES_MAX:
                raise Corrupt(f"a record of the backup claims {size} bytes", hint=_HINT)
            if (end := start + _LENGTH.size + size) > len(buffer):
                break
            try:
                self.last = _decode_record(buffer[end - size : end])
            except (ValueError, RecursionError) as error:
                raise Corrupt(f"a record of the backup cannot be read: {error}", hint=_HINT) from None
            records.append(self.last)
            start = end
        del buffer[:start]
        return records

    def manifest(self) -> BackupManifest:
        """Return the manifest. Call it after the last bytes have been fed.

        Raises:
            Corrupt: The bytes do not end with a manifest.
        """
        if self._buffer or (manifest := manifest_of(self.last)) is None:
            raise Corrupt("the backup does not end with its manifest", hint=_HINT)
        return manifest


class BackupWriter:
    """Writes a backup to a stream. Methods raise the stream's `OSError`.

    Attributes:
        size: The bytes written so far.
    """

    def __init__(self, stream: BinaryIO, passphrase: bytes = b"") -> None:
        salt = os.urandom(16)
        self._stream = stream
        self._cipher = _cipher(_normalized(passphrase), salt) if passphrase else None
        self._blocks = self.size = 0
        self._checksum = b""
        self._put(_MAGIC + _HEADER.pack(_FORMAT, _AES_GCM if passphrase else _PLAIN, salt))

    def write(self, data: bytes) -> None:
        """Append bytes of records."""
        for start in range(0, len(data), BLOCK_BYTES):
            self._block(data[start : start + BLOCK_BYTES], is_last=False)

    def finish(self) -> None:
        """Append the empty block that ends the file."""
        self._block(b"", is_last=True)
        self._stream.flush()

    def _block(self, data: bytes, *, is_last: bool) -> None:
        stored = zlib.compress(data, 1)
        if self._cipher is not None:
            # The nonce is the block's number. The associated data ties the block to its predecessors and its flag.
            stored = self._cipher.encrypt(self._blocks.to_bytes(12), stored, self._checksum + bytes([is_last]))
        self._blocks += 1
        self._put(_LENGTH.pack(len(stored) | _LAST * is_last) + stored)

    def _put(self, data: bytes) -> None:
        """Write data, followed by the next checksum of the chain."""
        self._checksum = _chained(self._checksum, data)
        self._stream.write(data + self._checksum)
        self.size += len(data) + _CHECK_BYTES


class BackupReader:
    """Reads a backup from a stream. No byte is returned before its block's checksum has been compared.

    Attributes:
        size: The bytes read so far.
        is_encrypted: Whether the file needs a passphrase.

    Raises:
        Corrupt: The file is no backup, is damaged, or is cut short.
        VersionMismatch: A newer fdn has written the file.
    """

    def __init__(self, stream: BinaryIO, name: str) -> None:
        self._stream, self._name = stream, name
        self._cipher: Any = None
        self._checksum = b""
        start = stream.read(len(_MAGIC))
        self.size = len(start)
        if start != _MAGIC:
            what = "is no backup of fdn, or its start is damaged" if start else "is empty"
            raise Corrupt(f"{name} {what}", hint="pass a file that `fdn backup` has written")
        header = self._read(_HEADER.size)
        self._verify(start, header)
        version, cipher, self._salt = _HEADER.unpack(header)
        if version != _FORMAT or cipher not in (_PLAIN, _AES_GCM):
            raise VersionMismatch(f"{name} has format {version}; this fdn reads format {_FORMAT}", hint="upgrade fdn")
        self.is_encrypted = cipher == _AES_GCM

    def blocks(self, passphrase: bytes = b"") -> Iterator[bytes]:
        """Yield the bytes of the records.

        Raises:
            Denied: The passphrase is missing or wrong.
        """
        if self.is_encrypted and not passphrase:
            raise Denied(f"{self._name} is encrypted", hint="pass --passphrase-file, or set FDN_BACKUP_PASSPHRASE")
        variants = passphrase_forms(passphrase)
        number, is_last = 0, False
        while not is_last:
            former, length = self._checksum, self._read(_LENGTH.size)
            flag, size = divmod(int.from_bytes(length), _LAST)
            is_last = bool(flag)
            if size > _STORED_BYTES_MAX:
                raise self._damaged()
            stored = self._read(size)
            self._verify(length, stored)
            if self.is_encrypted:
                stored = self._decrypted(variants, number, stored, former + bytes([is_last]))
            number += 1
            if data := self._inflated(stored):
                yield data
        if self._stream.read(1):
            raise Corrupt(f"{self._name} has further bytes after its end at byte {self.size}", hint=_HINT)

    def _decrypted(self, variants: Iterable[bytes], number: int, stored: bytes, context: bytes) -> bytes:
        """Decrypt a block. The first block determines which encoding of the passphrase is the right one."""
        for cipher in [self._cipher] if number else (_cipher(it, self._salt) for it in variants):
            from cryptography.exceptions import InvalidTag

            self._cipher = cipher
            with contextlib.suppress(InvalidTag):
                return bytes(cipher.decrypt(number.to_bytes(12), stored, context))
        if number:
            raise self._damaged()
        raise Denied(f"the passphrase does not open {self._name}", hint="pass the backup's passphrase")

    def _inflated(self, stored: bytes) -> bytes:
        inflater = zlib.decompressobj()
        try:
            # the limit guards against a decompression bomb; the extra byte reveals an oversized block
            data = inflater.decompress(stored, BLOCK_BYTES + 1)
        except zlib.error:
            raise self._damaged() from None
        if not inflater.eof or inflater.unused_data or len(data) > BLOCK_BYTES:
            raise self._damaged()
        return data

    def _read(self, size: int) -> bytes:
        data = self._stream.read(size)
        self.size += len(data)
        if len(data) < size:
            raise Corrupt(f"{self._name} is cut short or damaged: it ends at byte {self.size}", hint=_HINT)
        return data

    def _verify(self, *chunks: bytes) -> None:
        """Extend the checksum chain with `chunks`, and compare it with the checksum that follows in the stream."""
        self._checksum = _chained(self._checksum, *chunks)
        if self._read(_CHECK_BYTES) != self._checksum:
            raise self._damaged()

    def _damaged(self) -> Corrupt:
        return Corrupt(f"{self._name} is damaged in the block before byte {self.size}", hint=_HINT)


class AtomicFile:
    """A private file that is written atomically: it gets its name only when it is complete and synced.

    Methods raise `OSError`.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._partial = path.with_name(f"{path.name}.{os.urandom(4).hex()}.partial")
        self.stream: BinaryIO = open(self._partial, "xb", opener=private_opener)  # noqa: SIM115

    def commit(self) -> None:
        """Sync the file, and rename it to its final name."""
        self.stream.flush()
        sync(self.stream.fileno())
        os.replace(self._partial, self._path)
        sync_folder(self._path.parent)

    def close(self) -> None:
        """Close the file, and remove it unless `commit` was called."""
        with contextlib.suppress(OSError):
            self.stream.close()
        self._partial.unlink(missing_ok=True)
