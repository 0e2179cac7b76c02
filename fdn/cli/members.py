"""`fdn members`: lists the members of the cluster, as one node sees them."""

import contextlib
from collections.abc import Iterable, Sequence
from typing import Any, Final

import click

from fdn.cli.cluster_problems import cluster_problems, problems_of
from fdn.cli.command_aliases import advice_for
from fdn.cli.completers import complete_members
from fdn.cli.connection import connected, find_member, members_of
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column, note
from fdn.cli.watch_loop import watch_option, watch_rows
from fdn.errors import Error, NotFound
from fdn.warnings.problems import Problem

__all__ = ("command",)

# By status: how long the table lists a member that is gone.
_SHOWN_FOR_S: Final = {"dead": 300.0, "left": 60.0}
_PROBLEMS_S: Final = 1.0
_COLUMNS: Final = (
    Column("name"),
    Column("status"),
    Column("state"),
    Column("reachable"),
    Column("rtt_us", "RTT", show=lambda us: f"{us / 1000:.2f} ms"),
    Column("incarnation", show=lambda pair: ".".join(map(str, pair))),
    Column("endpoints", "ENDPOINT", show=lambda endpoints: endpoints.get("coordination", "-")),
    Column("reason", show=lambda reason: reason or "-"),
    # `standing` is the status that a member gossips about itself, such as its Raft role.
    Column("standing", "ROLE", wide=True, show=lambda it: "stateless" if it.get("stateless") else it.get("role", "-")),
    Column("version", wide=True, show=lambda version: version or "-"),
    Column("pid", wide=True),
    Column("node", "NODE ID", wide=True),
    Column("lag_ms", "LAG", wide=True, show=lambda ms: f"{ms} ms"),
)


@examples(
    "fdn members",
    "fdn members --status dead -o wide",
    "fdn members --watch --json   # one line for each change",
)
@click.command("members")
@cluster_options
@click.option("--status", type=click.Choice(["alive", "suspect", "dead", "left"]), help="Only members of this status.")
@click.option("-a", "--all", "show_all", is_flag=True, help="Also show members that are long gone.")
@watch_option
@click.argument("name", required=False, shell_complete=complete_members)
@click.pass_obj
def command(invocation: Invocation, /, status: str | None, show_all: bool, watch: bool, name: str | None) -> None:
    """List the members of the cluster, as one node sees them.

    The table hides a member 5 minutes after its death, or 1 minute after it left. --all, --status and --json list
    every remembered member. NAME shows one member, by name or id.
    REASON shows a member's entries in the list of problems, such as failed storage or a crash loop.
    """
    hidden = 0

    def fetch(client: Any) -> Sequence[dict[str, Any]]:
        nonlocal hidden
        chosen = rows = members_of(client)
        if name is not None and (name not in ("ls", "list") or any(row["name"] == name for row in rows)):
            try:
                chosen = [find_member(rows, name)]
            except NotFound as error:
                error.hint = advice_for(["members"], [name]) or error.hint
                raise
        elif not (show_all or status or invocation.is_json):
            chosen = [row for row in rows if row.get("gone_s", 0) <= _SHOWN_FOR_S.get(row["status"], 0)]
            hidden = len(rows) - len(chosen)
        found: Iterable[Problem] = ()
        with contextlib.suppress(Error):  # list the members even if the problems are unavailable
            found = cluster_problems(client, _PROBLEMS_S)
        return [
            row
            | {"reason": _reason_of(row, found)}
            | ({"state": None, "pid": None} if row["status"] in _SHOWN_FOR_S and not invocation.is_json else {})
            | ({"state": "retiring"} if _is_retiring(row) and not invocation.is_json else {})
            for row in chosen
            if status in (None, row["status"])
        ]

    if watch:
        # These figures change with every probe, so they do not count as a change of the member.
        watch_rows(
            invocation,
            _COLUMNS,
            lambda: connected(invocation),
            fetch,
            key=("node",),
            volatile=("rtt_us", "lag_ms", "gone_s"),
        )
    with connected(invocation) as client:
        rows = fetch(client)
    invocation.emit(rows, *_COLUMNS)
    if hidden:
        note(f"note: {hidden} long-gone member(s) hidden; --all shows them")


def _is_retiring(row: dict[str, Any]) -> bool:
    return row["status"] == "alive" and bool((row.get("standing") or {}).get("retiring"))


def _reason_of(row: dict[str, Any], found: Iterable[Problem]) -> str:
    """Return the REASON cell: the evidence for the member's status, and its problems."""
    problems = problems_of(row, found)
    evidence = [row["reason"]] if row["status"] != "alive" or not problems else []
    return "; ".join(filter(None, [*evidence, *problems]))
