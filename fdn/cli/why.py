"""`fdn why`: shows the failure detector's evidence about a member, or why a service instance gets no calls."""

from typing import TYPE_CHECKING, Any, Final

import click

from fdn.cli.cluster_queries import request_cluster
from fdn.cli.completers import complete_members
from fdn.cli.connection import find_member, instances_of, members_of, node_client, send_request
from fdn.cli.debug_cluster import print_black_box
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import CLIENT_COLUMN, Column, note
from fdn.errors import DeadlineExceeded, Denied, NotFound

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = ("command",)

_COLUMNS: Final = (
    Column("age_ms", "AGO", show=lambda ms: f"{ms / 1000:.1f} s"),
    Column("said"),
    Column("by_name", "BY"),
    Column("reason", show=lambda reason: reason or "-"),
    Column("from_name", "HEARD FROM"),
    Column("incarnation", show=lambda pair: ".".join(map(str, pair))),
    Column("by", "BY ID", wide=True),
)


@examples(
    "fdn why n2",
    "fdn why n2 --from n3",
    "fdn why n2 --json",
    "fdn why orders",
)
@click.command("why")
@cluster_options
@click.option(
    "--from",
    "origin",
    metavar="NAME",
    shell_complete=complete_members,
    help="The member whose evidence is wanted, in place of the one that answers.",
)
@click.option("--black-box", is_flag=True, help="Show only the black boxes of NAME, also as JSON and of a living node.")
@click.argument("name", shell_complete=complete_members)
@click.pass_obj
def command(invocation: Invocation, /, name: str, origin: str | None, black_box: bool) -> None:
    """Show why a member is suspect or dead, and which members reported it.

    NAME is a member's name or id. Each line is an accepted suspicion, confirmation or refutation, oldest first. The
    lines are one member's most recent evidence; other members may have different evidence.

    After a death, the node's black box follows: its last stacks, slow spans and memory, as two neighbours hold them.

    If NAME is a service, each line shows whether an instance gets calls, and the reason if not.
    """
    with node_client(invocation, origin) as client:
        members = members_of(client)
        is_member = any(name in (member["node"], member["name"]) for member in members)
        if not is_member and not black_box:
            instances = instances_of(client, name)
            if instances:
                _explain_service(invocation, instances)
                return
        if black_box:
            boxes = request_cluster(client, "fdn.blackbox.get", name=name)["boxes"]
            if not boxes:
                raise NotFound(f'no member holds a black box of "{name}"', hint="`fdn members` lists the names")
        else:
            boxes = [] if invocation.is_json else _box_of_last_death(client, name)
        if black_box or (boxes and not is_member):  # a black box may outlive the membership entry of a dead node
            (invocation.emit if invocation.is_json else _print_boxes)(boxes)
            return
        member = find_member(members_of(client) if boxes else members, name)  # it may have been declared dead meanwhile
        rows: list[dict[str, Any]] = send_request(client, "fdn.node.why", member["node"])
        observer = client.node["name"]
    note(
        f"{member['name']} is {member['status']} to {observer}" + (f": {member['reason']}" if member["reason"] else "")
    )
    if not rows:
        note(f"no suspicion of this member has reached {observer}")
    invocation.emit([row | {"said": _format_status(row)} for row in rows], *_COLUMNS)
    _print_boxes(boxes)


def _box_of_last_death(client: "Client", name: str) -> list[dict[str, Any]]:
    """Return a list with at most one black box: that of the last death of the node `name`."""
    try:
        boxes = request_cluster(client, "fdn.blackbox.get", name=name)["boxes"]
    except (Denied, DeadlineExceeded) as error:
        note(f"note: the black box is not shown: {error.message}")
        return []
    return [box for box in boxes if not box["running"]][:1]


def _print_boxes(boxes: list[dict[str, Any]]) -> None:
    for box in boxes:
        print_black_box(box)


def _explain_service(invocation: Invocation, rows: list[dict[str, Any]]) -> None:
    """Print for each instance of a service whether it gets calls, and the reason if not."""
    from fdn.registry.instance import unavailable_reason
    from fdn.registry.registry_handlers import instance_from  # imported late: only this needs the registry

    found = [(row, instance_from(row)) for row in rows]
    any_healthy = any(instance.is_well and not instance.external for _, instance in found)
    shown = [
        {
            "node": row["node"],
            "client": row["client"],
            "client_name": row["client_name"],
            "asked": not instance.external and (instance.is_well or (instance.ready and not any_healthy)),
            "why": unavailable_reason(instance),
        }
        for row, instance in found
    ]
    invocation.emit(
        shown,
        Column("node"),
        CLIENT_COLUMN,
        Column("asked", "GETS CALLS", show=lambda asked: "yes" if asked else "no"),
        Column("why", show=lambda why: why or "-"),
    )


def _format_status(row: dict[str, Any]) -> str:
    return f"{row['status']}, confirmed" if row["confirms"] else str(row["status"])
