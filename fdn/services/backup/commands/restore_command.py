"""`fdn restore`: fill a cluster from a backup."""

import contextlib
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, cast

import click

from fdn.cli.confirmation import confirm
from fdn.cli.connection import connected, members_of, send_request
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import note
from fdn.coordination.backup import PERMISSIONS
from fdn.errors import Error, VersionMismatch
from fdn.runtime.membership.version_gate import is_older
from fdn.runtime.parts.backup_hooks import KEYS
from fdn.services.backup.backup_restore import selected
from fdn.services.backup.commands import backup_io
from fdn.services.backup.file_format import BackupReader
from fdn.services.backup.requests import AbortRestore, BeginRestore, FinishRestore, ReadBackupStatus, WriteRestore

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = ("command",)


@examples("fdn restore shop.fdn", "fdn restore shop.fdn --only streams/orders --only kv/prices --dry-run")
@click.command("restore")
@click.argument("file")
@click.option("--only", multiple=True, metavar="NAME", help="Restore only this item, folder or glob. Repeatable.")
@click.option("--replace", is_flag=True, help="Replace the items that the cluster already holds.")
@click.option("--dry-run", is_flag=True, help="Check the file and the cluster, and change nothing.")
@click.option("--yes", "-y", is_flag=True, help="Do not ask before --replace removes data.")
@backup_io.passphrase_option
@cluster_options
@click.pass_obj
def command(
    invocation: Invocation,
    /,
    file: str,
    only: tuple[str, ...],
    replace: bool,
    dry_run: bool,
    yes: bool,
    passphrase_file: str | None,
) -> None:
    """Fill a new cluster from a backup.

    The cluster must be running. FILE is the backup, or `-` for standard input.

    The whole file is checked before anything changes. Repeat the command after an interruption.
    `fdn backup verify FILE` lists the names for --only. Keys and rules are restored only with `--only permissions`.
    """
    name = "-" if file == "-" else str(Path(file).expanduser().absolute())
    patterns = sorted({_pattern(it.strip()) for text in only for it in text.split(",") if it.strip()})
    if only and not patterns:
        raise click.UsageError("--only is empty; name an item, such as streams/orders")
    began_at, shown = time.monotonic(), "standard input" if file == "-" else file
    with _seekable(file) as stream:
        reader = BackupReader(stream, shown)
        passphrase = backup_io.passphrase_for(invocation, passphrase_file, reader)
        manifest = backup_io.verified(reader, passphrase, patterns)
        items = [it for it in selected(manifest.items, patterns) if it.name != PERMISSIONS or it.name in patterns]
        with connected(invocation) as client:
            _check_version(manifest.version, members_of(client))
            if replace and not dry_run:
                at = backup_io.format_utc(manifest.at)
                confirm(f"Replace data with its state of {at}? Only a backup of the present state undoes that.", yes)
            request = BeginRestore(manifest, name, patterns, replace, dry_run)
            if dry_run:
                manifest.notes += send_request(client, request, timeout=backup_io.REQUEST_TIMEOUT_S).splitlines()
            else:
                stream.seek(0)
                manifest.notes += _transfer(client, request, BackupReader(stream, shown), passphrase, reader.size)
    seconds = round(time.monotonic() - began_at, 3)
    state = f"the state of {backup_io.format_utc(manifest.at)}"
    sentence = f"would restore {state}; nothing has changed" if dry_run else f"restored {state} in {seconds:.1f} s"
    backup_io.report(invocation, manifest, items, sentence, file=name, dry_run=dry_run, seconds=seconds)


def _pattern(name: str) -> str:
    """Return the pattern for a value of `--only`. `kv/prices/` selects that folder without the key `prices`."""
    folder = name.removesuffix("/")
    if name.endswith("/") and folder.startswith(f"{KEYS}/"):
        return f"{folder.replace('[', '[[]')}/*"  # a glob, which nodes of every release understand
    return folder


@contextlib.contextmanager
def _seekable(file: str) -> Iterator[BinaryIO]:
    """Open a backup so that it can be read twice: to verify it, and to restore it.

    A pipe is spooled to an anonymous temporary file.
    """
    with backup_io.opened(file) as stream:
        if stream.seekable() and not stream.tell():
            yield stream
            return
        with tempfile.TemporaryFile() as spool:
            yield cast("BinaryIO", _SpooledPipe(stream, spool))


class _SpooledPipe:
    """A pipe that can be rewound, because it copies to `spool` whatever is read from it.

    The first pass verifies each block as it arrives, so input that is no backup never fills the disk.
    """

    def __init__(self, pipe: BinaryIO, spool: BinaryIO) -> None:
        self._source = pipe
        self._spool = spool

    def read(self, size: int) -> bytes:
        data = self._source.read(size)
        if self._source is not self._spool:
            try:
                self._spool.write(data)
                self._spool.flush()
            except OSError as error:
                text = f"the backup cannot be kept in {tempfile.gettempdir()}: {error.strerror}"
                raise Error(text, hint="set TMPDIR to a directory with room, or name a file") from None
        return data

    def seek(self, offset: int) -> None:
        self._source = self._spool
        self._spool.seek(offset)


def _check_version(version: str, members: list[dict[str, Any]]) -> None:
    """Refuse a backup of a later version than a living member's, which may not read all of its data."""
    for member in members:
        if member["status"] in ("alive", "suspect") and member["version"] and is_older(member["version"], version):
            raise VersionMismatch(
                f"fdn {version} has made this backup, and node {member['name']} runs fdn {member['version']}",
                hint=f"upgrade every node to fdn {version}, or restore a backup of fdn {member['version']}",
            )


def _transfer(client: "Client", request: BeginRestore, reader: BackupReader, passphrase: bytes, size: int) -> list[str]:
    """Send a backup's blocks to the node, and return the node's notes. Abort the restore on any error."""
    id, offset = send_request(client, request, timeout=backup_io.REQUEST_TIMEOUT_S), 0
    is_sent = False
    try:
        with backup_io.TransferProgress("restoring", size) as progress:
            for block in reader.blocks(passphrase):
                send_request(client, WriteRestore(id, offset, block), timeout=backup_io.REQUEST_TIMEOUT_S)
                offset += len(block)
                progress.show(reader.size)
        is_sent = True
        return send_request(client, FinishRestore(id), timeout=backup_io.REQUEST_TIMEOUT_S)
    except BaseException as error:
        with contextlib.suppress(Error):
            send_request(
                client, AbortRestore(id, error.message if isinstance(error, Error) else "the command was stopped")
            )
        note(_advice(client, id, is_sent=is_sent))
        raise


def _advice(client: "Client", id: str, *, is_sent: bool) -> str:
    """Return what the operator must do after the run `id` was aborted. A node can finish once the file `is_sent`."""
    with contextlib.suppress(Error):
        restore = send_request(client, ReadBackupStatus()).restore
        if restore is None:
            return "the restore has finished; it needs no repetition" if is_sent else "another restore has finished"
        if restore.id != id:
            return "another restore has taken over; `fdn backup status` shows it"
        if is_sent and not restore.error:
            return "the restore may still finish; repeat the command if `fdn backup status` keeps showing it"
    return "the restore is unfinished; repeat the command"
