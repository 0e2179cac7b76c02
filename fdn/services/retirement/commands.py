"""`fdn retire`: moves a node's votes, replicas and leaderships away, and returns when it can be discarded."""

import contextlib
import math
import sys
import time
from typing import TYPE_CHECKING, Any, Final

import click
from click.core import ParameterSource

from fdn.cli.completers import complete_members
from fdn.cli.confirmation import confirm
from fdn.cli.connection import connected, find_member, member_client, members_of, send_request
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import note
from fdn.errors import Conflict, DeadlineExceeded, Error, Unreachable, from_wire

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = ("command",)

_POLL_S: Final = 0.2
_ATTEMPTS: Final = 3
_SHOWN_MAX: Final = 3  # pending moves in one line of progress


@examples("fdn retire n2", "fdn retire n2 --yes --timeout 10m --json", "fdn retire n2 --cancel")
@click.command("retire")
@cluster_options
@click.option("--yes", is_flag=True, help="Do not ask on a terminal.")
@click.option("--cancel", is_flag=True, help="Call off a retirement that is under way.")
@click.argument("node", shell_complete=complete_members)
@click.pass_obj
def command(invocation: Invocation, /, yes: bool, cancel: bool, node: str) -> None:
    """Move a node's votes and copies away, for good.

    NODE hands its votes, copies and leaderships to other members, and drains. It keeps running until you stop it.
    The command returns when NODE can be stopped and its disk discarded. It waits as long as data moves, unless you
    pass --timeout. Ctrl-C, the timeout, and a move that stays impossible for 10 s call the retirement off.
    If the command is killed, the retirement goes on: run the command again to follow it, or pass --cancel.
    """
    has_timeout = click.get_current_context().get_parameter_source("timeout") is not ParameterSource.DEFAULT
    limit_s = invocation.timeout_s if has_timeout or invocation.timeout_s != Invocation().timeout_s else math.inf
    with connected(invocation) as client:
        member = find_member(members_of(client), node)
        _check_can_retire(member)
        name, began_at = member["name"], time.monotonic()
        if cancel:
            status = _send_action(client, member, "cancel")
            if status["state"] in ("retiring", "retired"):
                raise Conflict(f"node {name} has drained already", hint="restart the node to use it again")
        else:
            confirm(f"Node {name} will hand its data over, and take no more work.", yes or not sys.stdin.isatty())
            status = _retire(client, member, limit_s)
            note(f"node {name} has retired: stop it; the cluster needs nothing from its data_dir")
    result = {"node": member["node"], "name": name, "status": status["state"], "moved": status["moved"]}
    invocation.emit(result | {"seconds": round(time.monotonic() - began_at, 1)})


def _check_can_retire(member: dict[str, Any]) -> None:
    if member["status"] in ("dead", "left"):
        raise Conflict(
            f"node {member['name']} is not running: its status is {member['status']}",
            hint="start it and retire it; if it is gone for good, `fdn doctor` shows what the cluster still misses",
        )


def _retire(client: "Client", member: dict[str, Any], limit_s: float) -> dict[str, Any]:
    """Start the retirement, and poll until it has ended. Cancel it on Ctrl-C or after `limit_s`."""
    name, reported, ends_at = member["name"], "", time.monotonic() + limit_s
    try:
        status = _send_action(client, member, "start")
        while status["state"] == "retiring":
            if (line := _progress(status)) not in ("", reported):
                note(f"{name}: {(reported := line)}")
            if time.monotonic() > ends_at:
                raise DeadlineExceeded(
                    f"node {name} has not retired within {limit_s:g} s: {line or 'it drains'}",
                    hint="keep the machine, and run the command again with a longer --timeout",
                )
            time.sleep(_POLL_S)
            status = _send_action(client, member, "status")
    except KeyboardInterrupt, DeadlineExceeded:
        with contextlib.suppress(Error):
            is_serving = _send_action(client, member, "cancel")["state"] == "serving"
            note(f"the retirement is called off: {name} keeps serving" if is_serving else f"{name} has drained already")
        raise
    if status["state"] == "failed":
        raise from_wire(status["error"])
    if status["state"] != "retired":
        raise Conflict(f"node {name} has restarted, or its retirement was called off", hint="run the command again")
    return status


def _progress(status: dict[str, Any]) -> str:
    shown = [
        move["what"] + (f" ({detail})" if (detail := move["obstacle"] or move["progress"]) else "")
        for move in status["pending"][:_SHOWN_MAX]
    ]
    more = f", and {status['left'] - len(shown)} more" if status["left"] > len(shown) else ""
    return f"moving {', '.join(shown)}{more}" if shown else ""


def _send_action(client: "Client", member: dict[str, Any], action: str, attempts: int = _ATTEMPTS) -> dict[str, Any]:
    """Send one `fdn.node.retire` action, with retries.

    Each attempt opens a new connection, because a node that drains disconnects its clients.
    """
    try:
        with member_client(client, member) as own:
            status: dict[str, Any] = send_request(own, "fdn.node.retire", {"action": action})
    except Unreachable, DeadlineExceeded:
        if attempts == 1:
            raise
        time.sleep(_POLL_S)
        return _send_action(client, member, action, attempts - 1)
    return status
