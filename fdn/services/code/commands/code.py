"""The command group `fdn code`: module versions by node, definitions, callers and source."""

from typing import Final, TypeVar

import click
import msgspec

from fdn.cli.cluster_queries import echo
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column, note
from fdn.services.code.commands.breaks import breaks
from fdn.services.code.commands.code_queries import note_gaps, query_code, some_names
from fdn.services.code.requests import (
    CodeAnswer,
    CodeQuery,
    FindCallers,
    FindDefinitions,
    GetSource,
    IndexCode,
    ListRunning,
)

__all__ = ("command",)

_Row = TypeVar("_Row")
_NODES: Final = Column("nodes", show=some_names)
_VERSIONS: Final = (
    Column("module"),
    Column("digest"),
    Column("deployment"),
    _NODES,
)
_DEFINITIONS: Final = (Column("name"), Column("kind"), Column("place"), Column("digest"), _NODES, Column("signature"))
_CALLERS: Final = (
    *(Column(it) for it in ("evidence", "caller", "place")),
    Column("via", show=lambda verb: verb or "python"),
    Column("callee"),
    _NODES,
    Column("digest", wide=True),
)


@examples("fdn code running shop.billing", "fdn code callers billing.charge", "fdn code breaks ./build")
@click.group("code")
def command() -> None:
    """Show which code runs where, its callers, and what a new build would break."""


def _query_rows(invocation: Invocation, query: CodeQuery[CodeAnswer[_Row]]) -> list[_Row]:
    with connected(invocation) as client:
        reply = query_code(client, query)
    note_gaps(reply)
    return reply.rows


def _with_locations(rows: list[_Row]) -> list[dict[str, object]]:
    """Return the rows as dicts, each with a column `place` of the form `MODULE:LINE`."""
    plain = msgspec.to_builtins(rows)
    return [row | {"place": f"{row['module']}:{row['line']}" if row["line"] else None} for row in plain]


@examples("fdn code running", "fdn code running shop.billing", "fdn code running shop --check")
@command.command("running")
@cluster_options
@click.option("--check", is_flag=True, help="Exit with status 9 if the deployment is mixed, or a node did not answer.")
@click.argument("module", default="")
@click.pass_obj
def running(invocation: Invocation, /, module: str, check: bool) -> int:
    """Show which version of a module runs on which nodes.

    MODULE is any module or package that a node has imported. The default is the whole application. A version is the
    start of the file's SHA-256.
    """
    with connected(invocation) as client:
        reply = query_code(client, ListRunning(module))
    note_gaps(reply)
    rows = [msgspec.to_builtins(it) | {"deployment": "mixed" if it.is_mixed else "uniform"} for it in reply.rows]
    invocation.emit(rows, *_VERSIONS)
    if mixed := sorted({it.module for it in reply.rows if it.is_mixed}):
        note(f"warning: mixed deployment: the nodes run different versions of {some_names(mixed)}")
    if inexact := sorted({it.module for it in reply.rows if not it.is_exact}):
        note(
            f"warning: {some_names(inexact)} changed on disk before a node read it; that node may run an older version"
        )
    if not reply.rows:
        note("note: no node has imported application code; name an installed module to see its versions")
    return ExitCode.DEGRADED if check and (mixed or reply.missing) else ExitCode.OK


@examples("fdn code find charge", "fdn code find billing.charge", "fdn code find 'shop.billing.*'")
@command.command("find")
@cluster_options
@click.argument("name")
@click.pass_obj
def find(invocation: Invocation, /, name: str) -> None:
    """List the definitions of a name in the running code.

    NAME is a dotted Python name, the end of one, or a service's method. `*` is a wildcard.
    """
    invocation.emit(_with_locations(_query_rows(invocation, FindDefinitions(name))), *_DEFINITIONS)


@examples("fdn code callers billing.charge", "fdn code callers shop.prices.net --certain")
@command.command("callers")
@cluster_options
@click.option("--certain", is_flag=True, help="Leave out the possible callers.")
@click.argument("name")
@click.pass_obj
def callers(invocation: Invocation, /, name: str, certain: bool) -> None:
    """List the callers of a function, a service or a subject.

    A caller was `read` in the source, or `seen` in real calls since a node's start. A `possible` caller calls a method
    of this name on an object of unknown class.
    """
    rows = [it for it in _query_rows(invocation, FindCallers(name)) if not certain or it.evidence != "possible"]
    invocation.emit(_with_locations(rows), *_CALLERS)
    if not rows:
        note(f"note: no caller of {name} was read in the source or seen in real calls")


@examples("fdn code source shop.billing", "fdn code source billing.charge --digest 3f2a")
@command.command("source")
@cluster_options
@click.option("--digest", default="", metavar="DIGEST", help="Print only the version whose digest begins so.")
@click.argument("name")
@click.pass_obj
def source(invocation: Invocation, /, name: str, digest: str) -> None:
    """Print a module or a definition as the nodes loaded it, with credentials redacted."""
    rows = _query_rows(invocation, GetSource(name, digest))
    if invocation.is_json:
        invocation.emit(rows)
        return
    for row in rows:
        echo(f"{row.name} {row.digest} on {some_names(row.nodes)}" + " (changed on disk)" * (not row.is_exact))
        echo(*(f"{at:5}  {line}".expandtabs().rstrip() for at, line in enumerate(row.text.split("\n"), row.line)))


@examples("fdn code index")
@command.command("index")
@cluster_options
@click.pass_obj
def index(invocation: Invocation, /) -> None:
    """Parse all modules now, and show each node's share of the index. A search otherwise parses what it needs."""
    invocation.emit(_query_rows(invocation, IndexCode()))


command.add_command(breaks)
