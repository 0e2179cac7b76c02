"""Shell completers for arguments: members, services, call targets, contexts and settings.

A completer runs while the user waits at a prompt. It offers nothing if the cluster does not reply promptly, and it
prints nothing but the candidates.
"""

import contextlib
import io
from collections.abc import Callable, Iterable
from typing import Any, Final

import click

from fdn.cli.options import Invocation
from fdn.errors import Error

__all__ = (
    "COMPLETE_VARIABLE",
    "Complete",
    "complete_contexts",
    "complete_members",
    "complete_services",
    "complete_settings",
    "complete_targets",
    "completer",
    "node_option",
)

COMPLETE_VARIABLE: Final = "_FDN_COMPLETE"  # set by a shell that requests completions
_TIMEOUT_S: Final = 0.4
Complete = Callable[[click.Context, click.Parameter, str], list[str]]


def completer(words: Callable[[Invocation], Iterable[str]]) -> Complete:
    """Wrap a source of candidates as a click `shell_complete` callback with a short timeout and no error output."""

    def complete(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
        invocation = ctx.find_object(Invocation) or Invocation()
        invocation.timeout_s = _TIMEOUT_S
        with contextlib.redirect_stderr(io.StringIO()):
            try:
                found = sorted(set(words(invocation)))
            except Error, OSError, KeyError, TypeError:  # the last two: a malformed reply
                return []
        # Any peer may have chosen a name, so the shell gets only names without special characters.
        return [word for word in found if word.startswith(incomplete) and word.isprintable() and " " not in word]

    return complete


def _fetch(invocation: Invocation, request: str) -> Any:
    from fdn.cli.connection import connected, send_request

    with connected(invocation) as client:
        return send_request(client, request)


def _members(invocation: Invocation) -> Iterable[str]:
    return [row["name"] for row in _fetch(invocation, "fdn.node.members") if row["status"] in ("alive", "suspect")]


def _services(invocation: Invocation) -> Iterable[str]:
    return [row["service"] for row in _fetch(invocation, "fdn.node.services")]


def _targets(invocation: Invocation) -> Iterable[str]:
    rows = _fetch(invocation, "fdn.node.services")
    return [
        f"{row['service']}.{method}" if method else row["service"]
        for row in rows
        if not row.get("external")
        for method in row["methods"] or [""]
    ]


def _settings(invocation: Invocation) -> Iterable[str]:
    from fdn.settings import setting_fields

    return [key for key, _ in setting_fields()]


complete_contexts = completer(lambda invocation: invocation.contexts.names())
complete_members = completer(_members)
complete_services = completer(_services)
complete_settings = completer(_settings)
complete_targets = completer(_targets)

node_option: Final = click.option(
    "--node",
    metavar="NAME",
    shell_complete=complete_members,
    help="The member to ask, in place of the one that answers.",
)
