"""`fdn backup`: write a backup, check one, and show the last one."""

import contextlib
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

import click

from fdn.cli.connection import connected, send_request
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options, output_options
from fdn.cli.output import note, printable
from fdn.errors import Conflict, Error
from fdn.runtime.parts.trends import rough_duration
from fdn.services.backup.commands import backup_io
from fdn.services.backup.file_format import AtomicFile, BackupReader, BackupWriter, RecordParser
from fdn.services.backup.requests import (
    BackupManifest,
    BeginBackup,
    EndBackup,
    ReadBackup,
    ReadBackupStatus,
    ScheduleInfo,
)
from fdn.values.units import format_size

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = ("command",)


class _BackupGroup(click.Group):
    """A command group that treats `fdn backup FILE` as `fdn backup create FILE`."""

    # the subcommand for arguments that name none
    default_command = "create"

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        # Options come first: move the subcommand to the front, or put the default there.
        if args and args[0].startswith("-") and args[0] not in ctx.help_option_names:
            named = [word for word in args if word in self.commands][:1]
            args = [*(named or [self.default_command]), *(word for word in args if word not in named)]
        return super().parse_args(ctx, args)


@examples("fdn backup create shop.fdn", "fdn backup verify shop.fdn", "fdn backup status")
@click.group("backup", cls=_BackupGroup, subcommand_metavar="FILE | COMMAND [ARGS]...")
def command() -> None:
    """Write one file of everything that the cluster stores.

    `fdn backup FILE` is short for `fdn backup create FILE`.
    """


@examples("fdn backup create shop.fdn", "fdn backup create - --passphrase-file secret.txt")
@command.command("create")
@click.argument("file")
@backup_io.passphrase_option
@click.option("--force", "-f", is_flag=True, help="Replace FILE although it is no earlier backup of this cluster.")
@cluster_options
@click.pass_obj
def create(invocation: Invocation, /, file: str, passphrase_file: str | None, force: bool) -> None:
    """Write a backup of the running cluster to FILE, or to standard output for `-`.

    A passphrase encrypts the backup. An earlier backup named FILE stays until the new one is complete.
    Another cluster's backup is replaced only once this cluster has been restored from it, or from a later one.
    """
    passphrase, began_at = backup_io.passphrase_of(invocation, passphrase_file), time.monotonic()
    name = "standard output" if file == "-" else str(Path(file).expanduser().absolute())
    former = None if force else _former_backup(file, passphrase)
    with connected(invocation) as client:
        id = send_request(client, BeginBackup(), timeout=backup_io.REQUEST_TIMEOUT_S)
        # Without a file name, the request only ends the run. With one, the cluster notes the backup as its last.
        end = EndBackup(id)
        try:
            with _target(file) as stream:
                is_discarded = _is_null(stream)
                writer = BackupWriter(stream, passphrase)
                manifest = _transfer(client, id, writer)
                if former is not None and not manifest.succeeds(former):
                    raise _replacement_error(file, former, manifest)
            end = end if is_discarded else EndBackup(id, name, writer.size)
        except OSError as error:
            raise Error(f"{name} cannot be written: {error.strerror or error}", hint="no backup was made") from None
        finally:
            try:
                send_request(client, end)
            except Error as error:
                if end.file:
                    note(f"warning: the backup is complete, and the cluster has not noted it: {error.message}")
    seconds = round(time.monotonic() - began_at, 3)
    sentence = (
        f"wrote {format_size(writer.size)} to {name} in {seconds:.1f} s, {'' if passphrase else 'not '}encrypted; "
        f"it holds the state of {backup_io.format_utc(manifest.at)}"
    )
    if file == "-" or Path(name).resolve() == Path("/dev/stdout").resolve():
        for text in (*(f"warning: {printable(it)}" for it in manifest.notes), sentence):
            note(text)
    else:
        facts = {"file": name, "size": writer.size, "encrypted": bool(passphrase), "seconds": seconds}
        backup_io.report(invocation, manifest, manifest.items, sentence, **facts)


def _former_backup(file: str, passphrase: bytes) -> BackupManifest | None:
    """Return the manifest of the backup that writing to `file` would replace; None if that would replace nothing.

    Raises:
        Conflict: The file has other content, is damaged, or needs another passphrase.
    """
    path = Path(file).expanduser()
    if file == "-" or not os.path.isfile(path) or not path.stat().st_size:
        return None
    try:
        with backup_io.opened(file) as stream:
            return backup_io.verified(BackupReader(stream, file), passphrase)
    except Error as error:
        why = f"{file} exists, and is no readable backup: {error.message}"
        raise Conflict(why, hint="name another file, or pass --force") from None


def _replacement_error(file: str, former: BackupManifest, new: BackupManifest) -> Conflict:
    whose = "a later state of this cluster" if former.cluster_id == new.cluster_id else "another cluster"
    return Conflict(
        f"{file} holds {whose}: {printable(former.cluster)} ({printable(former.cluster_id)}) "
        f"as of {backup_io.format_utc(former.at)}",
        hint=f"if this cluster has lost its data, run `fdn restore {file}`; or name another file, or pass --force",
    )


@contextlib.contextmanager
def _target(file: str) -> Iterator[BinaryIO]:
    """Open the backup's destination: standard output, a pipe or device, or a file that is replaced atomically."""
    if file == "-":
        if sys.stdout.isatty():
            raise click.UsageError("standard output is a terminal; redirect it, or name a file")
        yield sys.stdout.buffer
        return
    path = Path(file).expanduser()
    if path.exists() and not path.is_file():  # a pipe or a device; opening a directory fails here
        with path.open("wb") as stream:
            yield stream
        return
    with contextlib.closing(AtomicFile(path.resolve())) as new:
        yield new.stream
        new.commit()


def _is_null(stream: BinaryIO) -> bool:
    """Return whether a stream is the null device. Such a backup must not count as the cluster's last one."""
    try:
        return os.path.samestat(os.fstat(stream.fileno()), os.stat(os.devnull))
    except OSError:  # a stream in memory
        return False


def _transfer(client: "Client", id: str, writer: BackupWriter) -> BackupManifest:
    """Copy a backup from the node to `writer` block by block, check its records, and return its manifest."""
    parser, offset = RecordParser(), 0
    with backup_io.TransferProgress("backing up") as progress:
        while True:
            block, item = send_request(client, ReadBackup(id, offset), timeout=backup_io.REQUEST_TIMEOUT_S)
            if not block:
                break
            parser.feed(block)
            writer.write(block)
            offset += len(block)
            progress.show(offset, item)
    manifest = parser.manifest()
    writer.finish()
    return manifest


@examples("fdn backup verify shop.fdn", "fdn backup verify shop.fdn --json")
@command.command("verify")
@click.argument("file")
@backup_io.passphrase_option
@output_options
@click.pass_obj
def verify(invocation: Invocation, /, file: str, passphrase_file: str | None) -> None:
    """Check every byte of FILE, or of standard input for `-`, and list its items. This needs no cluster."""
    name = "standard input" if file == "-" else file
    with backup_io.opened(file) as stream:
        reader = BackupReader(stream, name)
        passphrase = backup_io.passphrase_for(invocation, passphrase_file, reader)
        manifest = backup_io.verified(reader, passphrase)
    sentence = (
        f"{name} is intact; it holds cluster {printable(manifest.cluster)} as of {backup_io.format_utc(manifest.at)}"
    )
    facts = {"file": name, "size": reader.size, "encrypted": reader.is_encrypted}
    backup_io.report(invocation, manifest, manifest.items, sentence, **facts)


@examples("fdn backup status", "fdn backup status --json")
@command.command("status")
@cluster_options
@click.pass_obj
def status(invocation: Invocation, /) -> None:
    """Show the cluster's last backup with its content, the schedule, and an unfinished restore."""
    with connected(invocation) as client:
        found = send_request(client, ReadBackupStatus())
    if invocation.is_json:
        invocation.emit(found)
        return
    last, shown = found.last, {"last backup": "none"}
    if last.at:
        age = rough_duration(max(0.0, time.time() - last.at))
        shown = {"last backup": f"{backup_io.format_utc(last.at)}, {age} ago", "file": last.file}
        shown |= {"size": format_size(last.size), "node": last.node}
        if last.holds is not None:
            shown["holds"] = ", ".join(f"{kind} {count:,}" for kind, count in last.holds.items()) or "nothing"
    shown["schedule"] = "; ".join(map(_described, found.schedules)) or "none on the members that answered"
    if found.schedules and not last.is_running:
        shown["next run"] = backup_io.format_utc(min(it.next_at for it in found.schedules))
    if last.is_running or last.error or last.was_empty:
        ended = f"has failed: {last.error}" if last.error else "has found no data, and has written no file"
        state = "is running" if last.is_running else ended
        shown["last run"] = f"the backup on {last.tried_by} {state} ({backup_io.format_utc(last.tried_at)})"
    if (restore := found.restore) is not None:
        state = f"has stopped: {restore.error}" if restore.error else "is unfinished"
        shown["restore"] = f"{restore.file} {state} (last progress {backup_io.format_utc(restore.at)})"
    invocation.emit(shown)


def _described(schedule: ScheduleInfo) -> str:
    return f"{schedule.when} to {schedule.node}:{schedule.dir}, {'' if schedule.is_encrypted else 'not '}encrypted"
