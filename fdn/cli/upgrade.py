"""`fdn upgrade`: shows how far a rolling upgrade has come, and confirms it."""

from typing import Any

import click

from fdn.cli.checks import CheckResult, Verdict
from fdn.cli.confirmation import confirm
from fdn.cli.connection import ask, connected, versioned_members
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, output_options, target_options
from fdn.cli.versions import confirmed_version, names_by_version
from fdn.errors import Conflict, Error
from fdn.runtime.view import FIRST_VERSION

__all__ = ("command", "examine_versions")


@examples("fdn upgrade status", "fdn upgrade confirm --yes")
@click.group("upgrade")
def command() -> None:
    """Show the members' versions, and confirm an upgrade."""


@examples("fdn upgrade status", "fdn upgrade status --json")
@command.command("status")
@output_options
@target_options
@click.pass_obj
def status(invocation: Invocation, /) -> None:
    """Show which members run which version, and the oldest version that reads their stores.

    The state is `mixed` while versions differ, `unconfirmed` while you can still go back, and then `confirmed`.
    """
    with connected(invocation) as client:
        _emit(invocation, _status(versioned_members(client)))


@examples("fdn upgrade confirm", "fdn upgrade confirm --yes --json")
@command.command("confirm")
@output_options
@target_options
@click.option("--yes", is_flag=True, help="Do not ask.")
@click.option("--force", is_flag=True, help="Confirm although a member is dead, and its version is unknown.")
@click.pass_obj
def confirm_upgrade(invocation: Invocation, /, yes: bool, force: bool) -> None:
    """Let the nodes write formats that the former version cannot read. You cannot go back afterwards."""
    with connected(invocation) as client:
        found = _status(versioned_members(client))
        if found["state"] == "mixed" or FIRST_VERSION in found["versions"]:
            raise Conflict(f"the upgrade cannot be confirmed: {_listed(found)}", hint="upgrade every member first")
        if found["state"] == "unconfirmed":
            confirm(f"After the confirmation, fdn {found['confirmed']} cannot read the nodes' data.", yes)
        found |= {"state": "confirmed", "confirmed": ask(client, "fdn.upgrade.confirm", {"force": force})}
    _emit(invocation, found)


def examine_versions(invocation: Invocation) -> list[CheckResult]:
    """Return a warning for an upgrade that has not ended."""
    try:
        with connected(invocation) as client:
            found = _status(versioned_members(client))
    except Error:
        return []  # other checks report that no node answers
    if found["state"] == "confirmed":
        return []
    if found["state"] == "mixed":
        return [CheckResult("versions", Verdict.WARN, _listed(found), "upgrade the remaining members")]
    detail = f"the upgrade from {found['confirmed']} is not confirmed, so the stores keep their former formats"
    return [CheckResult("versions", Verdict.WARN, detail, "run `fdn upgrade confirm` when you will not go back")]


def _status(members: list[dict[str, Any]]) -> dict[str, Any]:
    versions, confirmed = names_by_version(members), confirmed_version(members)
    state = "mixed" if len(versions) > 1 else "confirmed" if confirmed in versions else "unconfirmed"
    return {"state": state, "confirmed": confirmed, "versions": versions}


def _listed(found: dict[str, Any]) -> str:
    return "; ".join(f"fdn {version} on {', '.join(names)}" for version, names in found["versions"].items())


def _emit(invocation: Invocation, found: dict[str, Any]) -> None:
    invocation.emit(found if invocation.is_json else found | {"versions": _listed(found)})
