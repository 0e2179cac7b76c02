"""`fdn leave`: drains a node, makes it leave the cluster gracefully, and waits until it has left."""

import contextlib
from time import monotonic, sleep
from typing import TYPE_CHECKING, Any, Final

import click

from fdn.cli.completers import complete_members
from fdn.cli.confirmation import confirm
from fdn.cli.connection import connected, find_member, member_client, members_of, send_request
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import note
from fdn.errors import UNANSWERED, Conflict, Error, Unreachable

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = ("command",)

_POLL_INTERVAL_S: Final = 0.05
_RISKS_TIMEOUT_S: Final = 1.0


@examples("fdn leave n2", "fdn leave n2 --yes --timeout 30s")
@click.command("leave")
@cluster_options
@click.option("--yes", is_flag=True, help="Do not ask.")
@click.option("--dry-run", is_flag=True, help="Only say which node would leave.")
@click.argument("node", required=False, shell_complete=complete_members)
@click.pass_obj
def command(invocation: Invocation, /, yes: bool, dry_run: bool, node: str | None) -> None:
    """Drain a node, and make it leave the cluster and exit.

    NODE defaults to the node that answers. The node refuses new work, finishes its work in progress, and is not
    declared dead. The command returns when the node has left. After --timeout it returns early, and the node keeps
    draining.
    """
    with connected(invocation) as client:
        members = members_of(client)
        leaver = find_member(members, client.node["node"] if node is None else node)
        if leaver["status"] in ("dead", "left"):
            raise Conflict(
                f"node {leaver['name']} is {leaver['status']} already", hint="`fdn members` lists the members"
            )
        result = {"node": leaver["node"], "name": leaver["name"], "status": leaver["status"]}
        if sum(it["reachable"] for it in members) > 1 and (risks := _risks(client, leaver)):
            name = leaver["name"]
            note(f"warning: node {name} stops with {'; '.join(risks)}; use `fdn retire {name}` to remove it for good")
        if dry_run:
            note(f"node {leaver['name']} would leave")
            invocation.emit(result)
            return
        confirm(f"Node {leaver['name']} ({leaver['endpoints'].get('coordination', '?')}) will leave, and end.", yes)
        _request_leave(client, leaver)
        result["status"] = _await_end(client, members, leaver, monotonic() + invocation.timeout_s)
    if result["status"] != "left":
        note(f"node {leaver['name']} still drains")
    invocation.emit(result)


def _risks(client: "Client", leaver: dict[str, Any]) -> list[str]:
    """Return descriptions of what the cluster loses with this node. A blocked node reports none."""
    with contextlib.suppress(Error), member_client(client, leaver) as leaver_client:
        risks: list[str] = leaver_client.call(
            "fdn.node.retire", {"action": "risks"}, channel="coordination", timeout=_RISKS_TIMEOUT_S
        )
        return risks
    return []


def _request_leave(client: "Client", leaver: dict[str, Any]) -> None:
    with contextlib.nullcontext(client) if leaver["me"] else member_client(client, leaver) as leaver_client:
        try:
            send_request(leaver_client, "fdn.node.leave")
        except Unreachable:
            # An idle node may exit before its reply is sent. `_await_end` checks whether it has left.
            pass


def _await_end(client: "Client", members: list[dict[str, Any]], leaver: dict[str, Any], give_up_at: float) -> str:
    """Wait until the node has left, and return "left", or "draining" at the deadline.

    A remaining member is polled for the node's status. If no member remains, the node has left once it stops replying.
    """
    if not leaver["me"]:
        return _await_left(client, leaver["node"], give_up_at)
    staying = [member for member in members if member["reachable"] and not member["me"]]
    if staying:
        with member_client(client, staying[0]) as witness:
            return _await_left(witness, leaver["node"], give_up_at)
    while monotonic() < give_up_at:
        try:
            send_request(client, "fdn.node.ping")
        except UNANSWERED:
            return "left"
        sleep(_POLL_INTERVAL_S)
    return "draining"


def _await_left(witness: "Client", node: str, give_up_at: float) -> str:
    while monotonic() < give_up_at:
        found = [member for member in members_of(witness) if member["node"] == node]
        if not found or found[0]["status"] in ("left", "dead"):
            return "left"
        sleep(_POLL_INTERVAL_S)
    return "draining"
