"""Code that `fdn backup` and `fdn restore` share: the passphrase, the progress line, verification and the report."""

import contextlib
import datetime
import os
import sys
import time
from collections.abc import Callable, Collection, Iterator
from typing import Any, BinaryIO, Final, TypeVar

import click
import msgspec

from fdn.cli.options import Invocation, UserPath
from fdn.cli.output import Column, note, printable
from fdn.errors import ConfigError, NotFound
from fdn.runtime.parts.backup_hooks import KEYS, is_named
from fdn.services.backup.file_format import BackupReader, RecordParser, read_passphrase
from fdn.services.backup.requests import BackupItem, BackupManifest
from fdn.values.units import format_size

__all__ = (
    "REQUEST_TIMEOUT_S",
    "TransferProgress",
    "format_utc",
    "opened",
    "passphrase_for",
    "passphrase_of",
    "passphrase_option",
    "report",
    "verified",
)

REQUEST_TIMEOUT_S: Final = 300.0  # the timeout of one request; the node's own timeouts are shorter, and name the cause
_Command = TypeVar("_Command", bound=Callable[..., Any])
_COLUMNS: Final = (Column("name"), Column("count"), Column("size", show=format_size))


def passphrase_option(command: _Command) -> _Command:
    """Add `--passphrase-file`."""
    text = "File with the backup's passphrase. Default: $FDN_BACKUP_PASSPHRASE, then backup.passphrase_file."
    return click.option("--passphrase-file", type=UserPath(dir_okay=False), metavar="FILE", help=text)(command)


def passphrase_of(invocation: Invocation, file: str | None) -> bytes:
    """Return the passphrase; empty if the operator has given none."""
    if file is None and (given := os.environ.get("FDN_BACKUP_PASSPHRASE")) is not None:
        if not given.strip():
            raise ConfigError("FDN_BACKUP_PASSPHRASE is empty", hint="set a passphrase, or unset the variable")
        return os.fsencode(given.rstrip("\r\n"))
    if file is None and not (file := invocation.load().settings.section("backup").passphrase_file):
        return b""
    return read_passphrase(str(file))


def passphrase_for(invocation: Invocation, file: str | None, reader: BackupReader) -> bytes:
    """Return the passphrase for an encrypted backup. For a plain one, warn if the operator has set a passphrase."""
    if reader.is_encrypted:
        return passphrase_of(invocation, file)
    with contextlib.suppress(ConfigError):  # reading a plain file must not fail on invalid settings
        if (
            file
            or os.environ.get("FDN_BACKUP_PASSPHRASE")
            or invocation.load().settings.section("backup").passphrase_file
        ):
            note("warning: this backup is not encrypted, so the passphrase does not prove who has written it")
    return b""


def format_utc(at: float) -> str:
    """Format seconds since 1970 as a UTC date and time."""
    return f"{datetime.datetime.fromtimestamp(at, datetime.UTC):%Y-%m-%d %H:%M:%S} UTC"


class TransferProgress:
    """A progress line on standard error.

    It is updated five times a second on a terminal, and else every ten seconds.
    """

    def __init__(self, verb: str, total: int = 0) -> None:
        self._verb, self._total = verb, total
        self._is_live = sys.stderr.isatty()
        self._every_s = 0.2 if self._is_live else 10.0
        self._began_at = self._shown_at = time.monotonic()

    def __enter__(self) -> "TransferProgress":
        return self

    def __exit__(self, *exception: object) -> None:
        if self._is_live:
            # return to the start of the line, and erase it
            sys.stderr.write("\r\x1b[K")

    def show(self, size: int, item: str = "") -> None:
        """Report the bytes so far."""
        if (now := time.monotonic()) >= self._shown_at + self._every_s:
            self._shown_at, share = now, f" of {format_size(self._total)}" if self._total else ""
            rate = format_size(int(size / (now - self._began_at)))
            text = f"{self._verb}: {format_size(size)}{share}, {rate}/s  {printable(item)[:40]}".rstrip()
            sys.stderr.write(f"\r\x1b[K{text}" if self._is_live else f"{text}\n")
            sys.stderr.flush()


@contextlib.contextmanager
def opened(file: str) -> Iterator[BinaryIO]:
    """Open a backup, or standard input for `-`."""
    if file == "-":
        if sys.stdin.isatty():
            raise click.UsageError("standard input is a terminal; pipe a backup into it, or name a file")
        yield sys.stdin.buffer
        return
    try:
        stream = open(os.path.expanduser(file), "rb")  # noqa: SIM115
    except OSError as error:
        kind = NotFound if isinstance(error, FileNotFoundError) else ConfigError
        raise kind(
            f"{file} cannot be read: {error.strerror}", hint="name a file that `fdn backup` has written"
        ) from None
    with stream:
        yield stream


def verified(reader: BackupReader, passphrase: bytes, only: Collection[str] = ()) -> BackupManifest:
    """Verify a whole backup, and return its manifest.

    If the patterns in `only` select single keys, the item `kv` counts only those keys.

    Raises:
        Corrupt: The file is damaged or cut short.
        NotFound: A pattern for keys selects none.
    """
    # `unmatched` has the patterns for single keys that no key has matched yet.
    parser, unmatched = RecordParser(), {it for it in only if it.startswith(f"{KEYS}/")}
    # `key_patterns` has the patterns for single keys. It is empty if another pattern selects all keys.
    key_patterns, count, size = set() if any(is_named(KEYS, it) for it in only) else {*unmatched}, 0, 0
    with TransferProgress("verifying") as progress:
        for block in reader.blocks(passphrase):
            for record in parser.feed(block):
                if unmatched and record.name == KEYS:
                    names = [f"{KEYS}/{key}" for key, _ in record.rows]
                    unmatched = {it for it in unmatched if not any(is_named(name, it) for name in names)}
                for key, value in record.rows if key_patterns and record.name == KEYS else ():
                    if any(is_named(f"{KEYS}/{key}", it) for it in key_patterns):
                        count, size = count + 1, size + len(key) + len(value or b"")
            progress.show(reader.size)
    manifest = parser.manifest()
    for item in manifest.items:
        if key_patterns and item.name == KEYS:
            item.count, item.size = count, size
    if unmatched:
        hint = "name a key, a folder of keys, or a glob such as 'kv/order*'"
        raise NotFound(f"the backup holds no key named {min(unmatched)!r}", hint=hint)
    return manifest


def report(
    invocation: Invocation, manifest: BackupManifest, items: list[BackupItem], sentence: str, **facts: Any
) -> None:
    """Print a backup's items, its notes and a closing sentence, or all of it as JSON."""
    if invocation.is_json:
        fields = {name: it for name, it in msgspec.structs.asdict(manifest).items() if it is not msgspec.UNSET}
        invocation.emit({**facts, **fields, "items": items})
        return
    invocation.emit(items, *_COLUMNS)
    for text in manifest.notes:
        note(f"warning: {printable(text)}")
    note(sentence)
