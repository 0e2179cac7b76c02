"""`fdn problems`: the cluster's list of problems."""

from collections.abc import Sequence
from typing import Any, Final

import click
import msgspec

from fdn.cli.cluster_problems import cluster_problems
from fdn.cli.cluster_queries import echo, format_clock
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column, note, printable
from fdn.cli.watch_loop import watch_option, watch_rows
from fdn.warnings.problems import ProblemList

__all__ = ("command",)

_COLUMNS: Final = (Column("level"), Column("id"), Column("sentence", "PROBLEM"))
_VOLATILE_FIELDS: Final = ("sentence", "reason", "numbers", "since", "sources", "causes", "hold_s")


@examples("fdn problems", "fdn problems --json", "fdn problems --watch --json   # one line for each change")
@click.command("problems")
@cluster_options
@watch_option
@click.pass_obj
def command(invocation: Invocation, /, watch: bool) -> int:
    """List what is wrong in the cluster now.

    The overview, `fdn doctor` and the alerts read this list. A problem that another one explains is a line below it.
    Exit status 9 while a critical problem is neither acknowledged nor silenced.
    """
    if watch:
        watch_rows(
            invocation,
            _COLUMNS,
            lambda: connected(invocation),
            lambda client: _rows(cluster_problems(client)),
            key=("id",),
            volatile=_VOLATILE_FIELDS,
        )
    with connected(invocation) as client:
        found = cluster_problems(client)
    for name, why in found.missing.items():
        if why != "dead":
            note(printable(f"note: the own problems of {name} are unknown ({why})"))
    if found.omitted:
        note(f"note: {found.omitted} more problems are not listed")
    if invocation.is_json:
        invocation.emit(_rows(found))
    else:
        _print(found)
    is_degraded = any(each.level == "critical" and not (each.silenced or each.acked_by) for each in found)
    return ExitCode.DEGRADED if is_degraded else ExitCode.OK


def _rows(found: ProblemList) -> Sequence[dict[str, Any]]:
    return [{"id": each.id, **msgspec.to_builtins(each)} for each in found]


def _print(found: ProblemList) -> None:
    for each in found:
        if each.under:
            echo(f"  also: {each.sentence} ({each.id})")
            continue
        marks = each.alert and f"alert {each.alert}", each.acked_by and f"acknowledged by {each.acked_by}"
        facts = f"since {format_clock(each.since).rpartition('.')[0]}", *marks, "silenced" * each.silenced
        echo(f"{each.level}  {each.id}  {', '.join(filter(None, facts))}", f"  {each.sentence}")
        echo(*(f"  {label} {text}" for label, text in (("why: ", each.reason), ("look:", each.look)) if text))
    if not found.problems:
        echo("no problems among the members that answered" if found.missing else "no problems")
