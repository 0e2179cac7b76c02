"""`fdn audit`: read a node's audit log, and check it for tampering."""

import collections
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import click

from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, UserPath, output_options
from fdn.cli.output import Column, note, printable
from fdn.errors import BadRequest

__all__ = ("command",)

_COLUMNS: Final = (Column("at"), Column("node"), Column("what"), Column("who"), Column("why"))

_file = click.argument("file", required=False, type=UserPath(path_type=Path, dir_okay=False))


@examples("fdn audit tail", "fdn audit verify /var/lib/fdn/audit.log")
@click.group("audit")
def command() -> None:
    """Read a node's audit log of refusals and authorisation changes.

    A node writes one if its setting `audit_file` names a file.
    """


@examples("fdn audit tail", "fdn audit tail audit.log -n 100 --json")
@command.command("tail")
@output_options
@click.option(
    "-n", "--count", type=click.IntRange(1, 100_000), default=20, show_default=True, help="Number of entries."
)
@_file
@click.pass_obj
def tail(invocation: Invocation, /, file: Path | None, count: int) -> None:
    """Show the newest entries of FILE (default: audit_file of the settings)."""
    from fdn.keys.audit import entries

    newest = list(collections.deque(entries(_path(invocation, file)), count))
    invocation.emit(newest, *_COLUMNS)
    _warn_of_gaps(newest)


@examples("fdn audit verify", "fdn audit verify audit.log --json")
@command.command("verify")
@output_options
@_file
@click.pass_obj
def verify(invocation: Invocation, /, file: Path | None) -> int:
    """Check that no entry of FILE was changed, removed or inserted since it was written.

    This check cannot detect a truncated end. Compare `newest` with a value that you stored elsewhere.
    """
    from fdn.keys.audit import check, entries

    path = _path(invocation, file)
    good, damaged, newest = check(path)
    invocation.emit({"file": str(path), "entries": good, "damaged_line": damaged or None, "newest": newest})
    _warn_of_gaps(entries(path))
    return ExitCode.DEGRADED if damaged else ExitCode.OK


def _warn_of_gaps(entries: Iterable[dict[str, Any]]) -> None:
    for entry in entries:
        if "lost" in entry:
            note(printable(f"warning: the node could not write {entry['lost']} entries before {entry.get('at')}"))


def _path(invocation: Invocation, file: Path | None) -> Path:
    path = file or invocation.load().settings.audit_file
    if not path:
        raise BadRequest("there is no audit log to read", hint="name the file, or set audit_file")
    return Path(path)
