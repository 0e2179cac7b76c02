"""`fdn reachability`: checks whether every live member reaches every other, from each member's own view."""

from collections.abc import Sequence
from typing import Any, Final

import click

from fdn.cli.connection import connected, living_members, member_client, members_of
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column, note
from fdn.errors import Error

__all__ = ("command",)

_COLUMNS: Final = (
    Column("name"),
    Column("answers"),
    Column("reaches"),
    Column("of"),
    Column("missing", show=lambda names: ", ".join(names) or "-"),
    Column("relayed", show=lambda ways: ", ".join(ways) or "-"),
    Column("error", show=lambda error: error or "-"),
    Column("node", "NODE ID", wide=True),
)


@examples("fdn reachability", "fdn reachability --timeout 2s --json")
@click.command("reachability")
@cluster_options
@click.pass_obj
def command(invocation: Invocation) -> int:
    """Show which members each live member can reach.

    Names in MISSING show links that are broken in that direction. RELAYED lists the members reached through relays.
    Exit status 9 when a member misses a peer or does not answer.
    """
    with connected(invocation) as client:
        live_members = living_members(client)
        rows = [_check_member(client, member, live_members) for member in live_members]
    invocation.emit(rows, *_COLUMNS)
    broken = [row for row in rows if row["missing"] or not row["answers"]]
    if broken:
        note(f"{len(broken)} of {len(rows)} members do not reach every other, or did not answer")
    return ExitCode.DEGRADED if broken else ExitCode.OK


def _check_member(client: Any, member: dict[str, Any], live_members: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Fetch one member's view, and return its row: which of the `live_members` it reaches, misses or relays to."""
    row: dict[str, Any] = {"node": member["node"], "name": member["name"], "of": len(live_members)}
    try:
        if member["me"]:
            view = members_of(client)
        else:
            with member_client(client, member) as other:
                view = members_of(other)
    except Error as error:
        return {**row, "answers": False, "reaches": None, "missing": [], "relayed": [], "error": error.message}
    reached = {seen["node"] for seen in view if seen["reachable"]}
    missing = [other["name"] for other in live_members if other["node"] not in reached]
    names = {seen["node"]: seen["name"] for seen in view}
    relayed = [
        f"{seen['name']} over {', '.join(names.get(via, via) for via in seen['via'])}"
        for seen in view
        if seen.get("via")
    ]
    return {
        **row,
        "answers": True,
        "reaches": len(live_members) - len(missing),
        "missing": missing,
        "relayed": relayed,
        "error": "",
    }
