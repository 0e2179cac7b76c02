"""`fdn restart`: makes a node drain, stop and start again, and waits until it serves."""

import contextlib
import sys
import time
from typing import Any, Final

import click
from click.core import ParameterSource

from fdn.cli.completers import complete_members
from fdn.cli.confirmation import confirm
from fdn.cli.connection import connected, find_member, member_client, members_of, send_request
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options, operator_name
from fdn.cli.output import note
from fdn.errors import Conflict, DeadlineExceeded, Error
from fdn.services.upgrade.requests import CheckRestart, RestartNode

__all__ = ("command",)

_POLL_S: Final = 0.2
_RETURN_TIMEOUT_S: Final = 120.0


@examples("fdn restart n2", "fdn restart n2 --dry-run", "fdn restart n2 --yes --why 'new settings' --timeout 5m")
@click.command("restart")
@cluster_options
@click.option("--why", default="", help="The reason, for the journal.")
@click.option("--force", is_flag=True, help="Restart also a node that is not safe to stop.")
@click.option("--dry-run", is_flag=True, help="Only say how the node would restart, and at which risk.")
@click.option("--yes", is_flag=True, help="Do not ask on a terminal.")
@click.argument("node", shell_complete=complete_members)
@click.pass_obj
def command(invocation: Invocation, /, why: str, force: bool, dry_run: bool, yes: bool, node: str) -> None:
    """Drain a node, and start it again.

    NODE must run under `fdn run`, or under a supervisor with FDN_SUPERVISED=1. The command refuses a node whose stop
    would cost a majority or a last copy. It returns when NODE is back, and waits 2 minutes unless you pass --timeout.
    """
    has_timeout = click.get_current_context().get_parameter_source("timeout") is not ParameterSource.DEFAULT
    with connected(invocation, reconnect=True) as client:
        member = find_member(members_of(client), node)
        name, began_at = member["name"], time.monotonic()
        if member["status"] in ("dead", "left"):
            raise Conflict(f"node {name} is not running: its status is {member['status']}", hint="start it")
        with member_client(client, member) as own:
            outlook = send_request(own, CheckRestart())
            if not dry_run:
                confirm(f"Node {name} will drain, stop and start again.", yes or not sys.stdin.isatty())
                outlook = send_request(own, RestartNode(why, operator_name(), force))
        # `way` is the method by which the node is started again.
        result = {"node": member["node"], "name": name, "way": outlook.way, "risks": list(outlook.risks)}
        if dry_run:
            invocation.emit(result)
            return
        note(f"node {name} restarts")
        limit_s = invocation.timeout_s if has_timeout else _RETURN_TIMEOUT_S
        while time.monotonic() < began_at + limit_s:
            time.sleep(_POLL_S)
            with contextlib.suppress(Error):
                if _is_back(member, find_member(members_of(client), name)):
                    invocation.emit(result | {"seconds": round(time.monotonic() - began_at, 1)})
                    return
    raise DeadlineExceeded(f"node {name} is not back after {limit_s:g} s", hint="read its log, or its supervisor's")


def _is_back(before: dict[str, Any], now: dict[str, Any]) -> bool:
    """Return whether a member has restarted since `before`, is reachable, and serves."""
    # The first part of an incarnation is the boot generation.
    is_new = (now["node"], now["incarnation"][0]) != (before["node"], before["incarnation"][0])
    return bool(is_new and now["reachable"] and now["state"] == "serving")
